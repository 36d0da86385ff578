# Only members reach the peer ports, only the namespace `monitoring` the metrics. Administration is a socket in the pod's
# own file system, which no network reaches. What pods call is left open: scripts fetch data from anywhere. `--algorithm
# allreduce` needs more: its trainers speak to each other at ports that gloo chooses; add a rule without `ports`.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: adpsgd
  labels:
    app.kubernetes.io/name: adpsgd-node
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: adpsgd-node
  policyTypes: ["Ingress"]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: adpsgd-node
      ports:
        - protocol: TCP
          port: 7400
    - from:
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: monitoring
      ports:
        - protocol: TCP
          port: 8400
