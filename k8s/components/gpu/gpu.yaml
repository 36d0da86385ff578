apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: adpsgd
spec:
  template:
    spec:
      # A large model takes longer to a step's end, and its state to the disk.
      terminationGracePeriodSeconds: 300
      nodeSelector:
        nvidia.com/gpu.present: "true"  # set by NVIDIA's GPU feature discovery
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
