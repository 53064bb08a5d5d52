# Nodes can be drained one at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: raftlookupd
  labels:
    app.kubernetes.io/name: raftlookupd
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: raftlookupd
    # Not the pods of a Helm release in the same namespace.
    matchExpressions:
      - { key: app.kubernetes.io/managed-by, operator: NotIn, values: [Helm] }
