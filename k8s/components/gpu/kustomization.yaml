# One GPU for each pod. Build the image with CUDA wheels of torch, see k8s/README.md.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
images:
  - name: adpsgd-node
    newTag: "0.9.0-cuda"
patches:
  - path: gpu.yaml
  - target:
      kind: StatefulSet
      name: adpsgd
    patch: |-
      - op: replace
        path: /spec/volumeClaimTemplates/0/spec/resources/requests/storage
        value: 100Gi
