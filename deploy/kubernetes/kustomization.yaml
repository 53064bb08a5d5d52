# kubectl create secret generic raftlookupd-secret --namespace nsq --from-literal=secret=$(openssl rand -hex 32)
# kubectl apply -k deploy/kubernetes --namespace nsq
#
# Three members. docs/kubernetes.md explains how to scale, upgrade and repair them.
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
#  - monitoring        # needs the Prometheus operator
#  - beside-chart      # if the Helm chart is installed in the same namespace
#  - allow-all-peers   # relies on the network policy instead of the cluster secret
images:
  - name: raftlookupd
    newTag: 0.21.0
    # Where you have pushed the image:
    #newName: registry.example.com/raftlookupd
