# The first pod is host1.
kubectl() {
  [ "$1" = exec ]
  while [ "$1" != -- ]; do shift; done
  "${@:2}"
}

for text in 'helm install lookup' 'helm get values' 'kubectl create secret' 'kubectl patch pvc' 'rl import' \
  '-f members.yaml' 'nsqlookupd.enabled=false' 'kubectl apply'; do
  skip "$text" 'needs Kubernetes'
done
cluster
shows 'alias rl=' 'healthy'
run 'rl cluster add'
run 'rl cluster remove'
run 'rl nsqds update'
run 'rl backup'
for text in 'maintenance-pod.yaml' 'raftlookupd restore -' 'kubectl delete pod'; do
  skip "$text" 'needs Kubernetes'
done
