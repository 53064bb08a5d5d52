# Declares topics and channels, so that they exist before their first message. Enter your topics and the name of your image
# below, and run this command after each change:
# kubectl replace --force -f deploy/kubernetes/topics.yaml --namespace nsq
#
# Keep this file out of your overlay, because `kubectl apply` does not run a finished Job again.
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
# Separate from the topics, so that an overlay can replace those.
apiVersion: v1
kind: ConfigMap
metadata:
  name: raftlookupd-topics-job
data:
  # If an overlay renames this Service, enter the new name here. If you patch the Job instead, set its variable
  # RAFTLOOKUPD_ENDPOINTS to SERVICE:4161.
  raftlookupd-http-service: raftlookupd-http
---
apiVersion: batch/v1
kind: Job
metadata:
  name: topics
spec:
  template:
    metadata:
      # Nothing reads this. An overlay may replace the whole map, or rely on it to add an entry.
      annotations:
        raftlookupd-http-service: raftlookupd-http
    spec:
      restartPolicy: OnFailure
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        runAsGroup: 1000
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: apply
          # Use the image of the members. `images` in kustomization.yaml does not apply to this file.
          image: raftlookupd:0.21.0
          command: [raftlookupd, apply, /topics/topics.toml, --prune, --wait]
          env:
            - name: HTTP_SERVICE
              valueFrom:
                configMapKeyRef:
                  name: raftlookupd-topics-job
                  key: raftlookupd-http-service
            - name: RAFTLOOKUPD_ENDPOINTS
              value: $(HTTP_SERVICE):4161
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - name: topics
              mountPath: /topics
      volumes:
        - name: topics
          configMap:
            name: topics
