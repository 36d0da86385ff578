# Your own training script, from a ConfigMap: train.py beside this file. A larger project belongs into an image built FROM
# this one; then only `args` changes.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../../base
configMapGenerator:
  - name: adpsgd
    behavior: replace
    files:
      - node.toml
  - name: adpsgd-script
    files:
      - train.py
    options:
      labels:
        app.kubernetes.io/name: adpsgd-node
patches:
  - path: script.yaml
