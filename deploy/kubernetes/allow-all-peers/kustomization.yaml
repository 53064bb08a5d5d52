# Removes the cluster secret, and lets all addresses use the peer port. Only network-policy.yaml then keeps other pods from taking
# a member's place, so use this only if your network plugin enforces policies, or if you add a secret or peer TLS of your own.
# RAFTLOOKUPD_PEER_ALLOW overrides a list in envFrom or in a configuration file. To narrow the list, patch that variable.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - patch: |
      apiVersion: apps/v1
      kind: StatefulSet
      metadata:
        name: raftlookupd
      spec:
        template:
          spec:
            containers:
              - name: raftlookupd
                env:
                  - { name: RAFTLOOKUPD_PEER_ALLOW, value: "0.0.0.0/0,::/0" }
                  - { name: RAFTLOOKUPD_CLUSTER_SECRET_FILE, $patch: delete }
                volumeMounts:
                  - { mountPath: /raftlookupd-secret, $patch: delete }
            volumes:
              - { name: raftlookupd-secret, $patch: delete }
