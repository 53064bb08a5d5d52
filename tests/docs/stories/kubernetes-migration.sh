for text in 'upgrade_nsq()' 'aliases.service' 'ips=$(' '--replicas=1' 'enabled=false' 'enabled=true' 'rollout restart' \
  'helm uninstall' 'OLD=http' '-f members.yaml' 'replicaCount=0'; do
  skip "$text" 'needs Kubernetes'
done
