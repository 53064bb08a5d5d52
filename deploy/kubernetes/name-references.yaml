# When namePrefix or nameSuffix renames a Service, kustomize also updates these fields, from which the pods learn the
# names. kustomize applies this file to the whole build, so it must name no field that other applications use.
nameReference:
  - kind: Service
    version: v1
    fieldSpecs:
      - kind: StatefulSet
        path: spec/template/metadata/labels/raftlookupd-set-name
      - kind: StatefulSet
        path: spec/template/metadata/labels/raftlookupd-http-service
      - kind: ConfigMap
        path: data/raftlookupd-http-service
      # The annotations of the same names stay correct too.
      - kind: StatefulSet
        path: spec/template/metadata/annotations/raftlookupd-set-name
      - kind: StatefulSet
        path: spec/template/metadata/annotations/raftlookupd-http-service
      - kind: Job
        path: spec/template/metadata/annotations/raftlookupd-http-service
