# Declares topics and channels, so that they exist before their first message. After a change:
# kubectl replace --force -f deploy/kubernetes/topics.yaml --namespace nsq
apiVersion: v1
kind: ConfigMap
metadata:
  name: topics
data:
  topics.toml: |
    set = "shop"

    [topics]
    orders = ["billing", "shipping"]
    audit = []
---
apiVersion: batch/v1
kind: Job
metadata:
  name: topics
spec:
  template:
    spec:
      restartPolicy: OnFailure
      containers:
        - name: apply
          # The image of the members.
          image: raftlookupd:0.3.0
          command: [raftlookupd, apply, /topics/topics.toml, --prune, --wait]
          env:
            - name: RAFTLOOKUPD_ENDPOINTS
              value: raftlookupd-http:4161
          volumeMounts:
            - name: topics
              mountPath: /topics
      volumes:
        - name: topics
          configMap:
            name: topics
