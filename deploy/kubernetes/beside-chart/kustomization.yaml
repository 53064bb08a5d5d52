# Keeps the services from selecting the pods of a Helm release in the same namespace.
#
# This is not the default because pods created by the manifests of 0.2.0 lack the label. They would drop out of both
# services at once, and the cluster would lose its quorum. Upgrade such pods first, then enable this component.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target:
      kind: Service
      name: raftlookupd(-http)?
    patch: |
      - op: add
        path: /spec/selector/app.kubernetes.io~1component
        value: member
