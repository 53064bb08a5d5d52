# Keeps the services from selecting the pods of a Helm release in the same namespace.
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
