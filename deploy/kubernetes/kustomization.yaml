# kubectl create secret generic raftlookupd-secret --namespace nsq --from-literal=secret=$(openssl rand -hex 32)
# kubectl apply -k deploy/kubernetes --namespace nsq
#
# Three members. docs/kubernetes.md explains how to scale, upgrade and repair them.
#
# If you write an overlay:
# - It can rename the objects with namePrefix or nameSuffix. Choose the names before you install, because renamed members get
#   new, empty volumes. Use the StatefulSet's new name in the manual's procedures, and enter the new name of the Service
#   raftlookupd-http in topics.yaml.
# - Give each cluster its own namespace, because renaming does not change the label selectors.
# - It can add labels to the members' pods, but must keep the existing labels, from which the members read the names of the
#   Services.
# - Annotations, and variables whose names do not begin with RAFTLOOKUPD_, are internal, so a patch of them can need a change at
#   an upgrade. So can a JSON patch that names a position in a list, or replaces all variables, volumes or mounts.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - statefulset.yaml
  - services.yaml
  - disruption-budget.yaml
  - network-policy.yaml
configurations:
  - name-references.yaml
#components:
#  - monitoring        # adds a ServiceMonitor, which needs the Prometheus operator
#  - beside-chart      # if the Helm chart is installed in the same namespace
#  - allow-all-peers   # relies on the network policy instead of the cluster secret
images:
  - name: raftlookupd
    newTag: 0.21.0
    # Where you have pushed the image:
    #newName: registry.example.com/raftlookupd
