apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: adpsgd
spec:
  template:
    spec:
      # A large model takes longer to a step's end, and its state to the disk.
      terminationGracePeriodSeconds: 300
      # No nodeSelector: the limit nvidia.com/gpu below selects a machine with a free GPU, and providers label such
      # machines differently. GKE's lack nvidia.com/gpu.present.
      tolerations:
        - key: nvidia.com/gpu
          operator: Exists
          effect: NoSchedule
      containers:
        - name: node
          env:
            - name: ADPSGD_DRAIN_TIMEOUT_S
              value: "240"
          resources:
            requests:
              cpu: "4"
              memory: 16Gi
            limits:
              cpu: "8"
              memory: 32Gi
              nvidia.com/gpu: "1"
      volumes:
        # torch.compile keeps its cache here, and a pod that exceeds the limit is evicted.
        - name: tmp
          emptyDir:
            sizeLimit: 20Gi
