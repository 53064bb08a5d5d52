# The first pod is host1, and the other pods' names are the other machines.
kubectl() {
  [ "$1" = exec ]
  while [ "$1" != -- ]; do shift; done
  local command=("${@:2}")
  "${command[@]/#RAFTLOOKUPD_ENDPOINTS=*/RAFTLOOKUPD_ENDPOINTS=127.0.0.1:4161,127.0.0.2:4161,127.0.0.3:4161}"
}

for text in 'helm install lookup' 'kubectl taint' 'helm get values' 'kubectl patch pvc' 'kubectl apply'; do
  skip "$text" 'needs Kubernetes'
done
cluster
shows 'alias rl=' -x 'no nsqd is registered: checked 3 members and 0 nsqds'
run 'rl cluster add'
run 'rl cluster remove'
run 'rl nsqds update'
run 'rl backup'
for text in 'maintenance-pod.yaml' 'raftlookupd restore -' 'kubectl delete pod'; do
  skip "$text" 'needs Kubernetes'
done
