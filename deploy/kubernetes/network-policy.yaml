# Admits only members to the peer port, if your network plugin enforces policies.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: raftlookupd
  labels:
    app.kubernetes.io/name: raftlookupd
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: raftlookupd
    # Not the pods of a Helm release in the same namespace.
    matchExpressions:
      - { key: app.kubernetes.io/managed-by, operator: NotIn, values: [Helm] }
  policyTypes: [Ingress]
  ingress:
    - ports:
        - port: tcp
        - port: http
        # For Istio's ambient mode. Every pod in the mesh can then reach the peer port, so keep the cluster secret.
        #- port: 15008
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: raftlookupd
            matchExpressions:
              - { key: app.kubernetes.io/managed-by, operator: NotIn, values: [Helm] }
      ports:
        - port: peer
