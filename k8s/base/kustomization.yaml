apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
labels:
  - pairs:
      app.kubernetes.io/name: adpsgd-node
    includeSelectors: true
    includeTemplates: true
resources:
  - serviceaccount.yaml
  - service.yaml
  - statefulset.yaml
# Its name ends in a digest of its contents: a change of node.toml rolls the pods.
configMapGenerator:
  - name: adpsgd
    files:
      - node.toml
images:
  - name: adpsgd-node
    newTag: "0.9.0"
