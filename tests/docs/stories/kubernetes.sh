# The pod raftlookupd-0 is host1.
kubectl() {
  [ "$1" = exec ]
  while [ "$1" != -- ]; do shift; done
  "${@:2}"
}

skip 'kubectl create namespace' 'needs Kubernetes'
skip 'kubectl apply' 'needs Kubernetes'
skip 'helm install lookup' 'needs Kubernetes'
skip 'statefulset/raftlookupd' 'needs Kubernetes'
skip 'helm get values' 'needs Kubernetes'
skip 'helm rollback' 'needs Kubernetes'
skip 'kubectl patch pvc' 'needs Kubernetes'
skip 'raftlookupd import --from $OLD' 'needs Kubernetes'
skip '-f members.yaml' 'needs Kubernetes'
skip 'kubectl logs' 'needs Kubernetes'
skip 'nsqlookupd.enabled=false' 'needs Kubernetes'
skip 'kubectl create secret' 'needs Kubernetes'
skip 'topics.yaml' 'needs Kubernetes'
skip 'kubectl delete pvc' 'needs Kubernetes'
cluster
shows 'alias rl=' 'healthy'
run 'rl cluster add'
run 'rl cluster remove'
run 'rl backup'
