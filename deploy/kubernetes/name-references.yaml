# When namePrefix or nameSuffix renames a Service, kustomize also updates the environment variables whose whole value is
# that Service's name. It cannot update a name inside a longer string, so the arguments and probes use these variables.
nameReference:
  - kind: Service
    version: v1
    fieldSpecs:
      - kind: StatefulSet
        path: spec/template/spec/containers/env/value
      - kind: Job
        path: spec/template/spec/containers/env/value
