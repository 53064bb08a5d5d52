# Pod N is the member on host N+1. Only `kubectl exec` works, and it runs its command on that machine.
kubectl() {
  [ "$1" = exec ]
  local pod word command=()
  for word in "${@:2}"; do
    shift
    [ "$word" != -- ] || break
    [[ $word != lookup-nsqlookupd-* ]] || pod=${word#lookup-nsqlookupd-}
  done
  local data=$world/host$((${pod%-maintenance} + 1))/var/lib/raftlookupd
  for word in "${@:2}"; do command+=("$(as_on_machines <<<"${word/%=\/data/=$data}")"); done
  # The image sets this variable.
  RAFTLOOKUPD_DATA_PATH=$data "${command[@]}"
}

# Replaces the pods' DNS names with the machines' addresses, and their plain names with those of the members.
as_on_machines() {
  local number letters=(a b c d e) rules=()
  for number in 0 1 2 3 4; do
    rules+=(-e "s/lookup-nsqlookupd-$number\.lookup-nsqlookupd(\.nsq\.svc)?/127.0.0.$((number + 1))/g")
    rules+=(-e "s/lookup-nsqlookupd-$number/lookupd-${letters[number]}/g")
  done
  sed -E "${rules[@]}"
}

for text in 'helm install lookup' 'kubectl taint' 'helm get values' 'kubectl apply'; do
  skip "$text" 'needs Kubernetes'
done
cluster
shows 'alias rl=' -x 'no nsqd is registered: checked 3 members and 0 nsqds'
run 'rl cluster add lookup-nsqlookupd-3'
run 'rl cluster remove'
run 'rl nsqds update'
eventually eval rl topic create orders
run 'rl backup'

# Restore. Stopping and starting the members stands in for its first and last step.
skip 'maintenance-pod.yaml' 'needs Kubernetes'
sts=lookup-nsqlookupd
stop_all
run 'raftlookupd restore -'
skip 'kubectl delete pod' 'needs Kubernetes'
cluster
eventually eval rl status
rl topics | grep -w orders

# Recover from a lost quorum, in which one volume was replaced by an empty one.
stop_all
find "$world/host3/var/lib/raftlookupd" -mindepth 1 -delete
run '--force-new-cluster'
each member
run 'rl cluster add $member'
ready host2 host3
eventually eval rl status
rl topics | grep -w orders
