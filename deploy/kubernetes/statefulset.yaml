apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: raftlookupd
  labels:
    app.kubernetes.io/name: raftlookupd
spec:
  # When you scale, also change --initial-cluster below, and follow "Scale" in docs/kubernetes.md.
  replicas: 3
  serviceName: raftlookupd
  # The members of a new cluster wait for each other.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app.kubernetes.io/name: raftlookupd
  template:
    metadata:
      labels:
        app.kubernetes.io/name: raftlookupd
        app.kubernetes.io/component: member
        # kustomize renames these two values with the Services. The StatefulSet has the name of its headless Service.
        raftlookupd-set-name: raftlookupd
        raftlookupd-http-service: raftlookupd-http
      # Nothing reads these. An overlay may replace the whole map, or rely on it to add or change an entry.
      annotations:
        raftlookupd-set-name: raftlookupd
        raftlookupd-http-service: raftlookupd-http
    spec:
      # The longest time that the preStop hook waits for another member.
      terminationGracePeriodSeconds: 600
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        runAsGroup: 1000
        fsGroup: 1000
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      # To require a spread, see "Placement" in docs/kubernetes.md. An entry of topologySpreadConstraints has no effect here
      # unless you add `labelSelector: { matchLabels: { app.kubernetes.io/name: raftlookupd } }` to it.
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: raftlookupd
            # Nodes without this label remain eligible.
            - weight: 100
              podAffinityTerm:
                topologyKey: topology.kubernetes.io/zone
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: raftlookupd
      containers:
        - name: raftlookupd
          image: raftlookupd
          command: [raftlookupd]
          # Members find each other by names, because pods get new addresses.
          args:
            - --name=$(POD_NAME)
            - --broadcast-address=$(POD_NAME).$(SET_NAME).$(POD_NAMESPACE).svc
            - --initial-cluster=$(SET_NAME)-0=$(SET_NAME)-0.$(SET_NAME).$(POD_NAMESPACE).svc:4162,$(SET_NAME)-1=$(SET_NAME)-1.$(SET_NAME).$(POD_NAMESPACE).svc:4162,$(SET_NAME)-2=$(SET_NAME)-2.$(SET_NAME).$(POD_NAMESPACE).svc:4162
            - --data-path=/data
          env:
            # The members authenticate each other with this secret. kustomization.yaml shows how to create it.
            - name: RAFTLOOKUPD_CLUSTER_SECRET_FILE
              value: /raftlookupd-secret/secret
            - name: SET_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['raftlookupd-set-name']
            - name: HTTP_SERVICE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['raftlookupd-http-service']
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
          # If you serve HTTPS, also add its port to services.yaml and network-policy.yaml.
          ports:
            - name: tcp
              containerPort: 4160
            - name: http
              containerPort: 4161
            - name: peer
              containerPort: 4162
          # These two scripts keep the quorum during rollouts and drains: see docs/kubernetes.md.
          startupProbe:
            exec:
              command:
                - sh
                - -c
                - |
                  # Succeeds when Kubernetes may count this member as available, and stop the next one.
                  service=${HTTP_SERVICE}:4161
                  begin=$(date +%s)
                  others_serve() {
                    raftlookupd health --endpoint="$service" || { sleep 2 && raftlookupd health --endpoint="$service"; }
                  }
                  # If no other pod serves lookups, this one is needed at once.
                  while others_serve >/dev/null 2>&1; do
                    seconds=$(( $(date +%s) - begin ))
                    # DNS caches keep the pod's old address for up to 30 s, and other members refuse it meanwhile.
                    if [ "$seconds" -ge 35 ] && raftlookupd health --probe=sync; then break; fi
                    # The first member with a new secret has no quorum until the second one follows.
                    if [ "$seconds" -ge 90 ]; then break; fi
                    sleep 2
                  done
            periodSeconds: 2
            timeoutSeconds: 120
          lifecycle:
            preStop:
              exec:
                command:
                  - sh
                  - -c
                  - |
                    # A rollout does not wait for pods with lower numbers, so this does, until the grace period ends.
                    name=${POD_NAME%-*}
                    number=${POD_NAME##*-}
                    in_sync() { raftlookupd health --probe=sync --endpoint="$name-$1.$name:4161" >/dev/null 2>&1; }
                    lower_in_sync() { for n in $(seq 0 $(( number - 1 ))); do in_sync "$n" || return 1; done; }
                    # Time for the service to drop this pod, and for pods that are deleted together to see each other.
                    pause=3
                    last_in_sync=$(date +%s)
                    until lower_in_sync; do
                      # There is no quorum to protect if it is already lost, or if an uninstall has removed this pod's DNS name.
                      if in_sync "$number"; then last_in_sync=$(date +%s); fi
                      if [ $(( $(date +%s) - last_in_sync )) -ge 10 ]; then exit 0; fi
                      # DNS caches may keep the old address of a member that has just returned.
                      pause=30
                      sleep 2
                    done
                    sleep "$pause"
          livenessProbe:
            httpGet:
              path: /livez
              port: http
            timeoutSeconds: 5
            # A member that hangs does not get the pod's long grace period.
            terminationGracePeriodSeconds: 30
          # Ready without a quorum, too: lookups are then answered from local state.
          readinessProbe:
            httpGet:
              path: /readyz
              port: http
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            requests:
              cpu: 100m
              memory: 128Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - name: data
              mountPath: /data
            # Profiles are written here.
            - name: tmp
              mountPath: /tmp
            - name: raftlookupd-secret
              mountPath: /raftlookupd-secret
              readOnly: true
      volumes:
        - name: tmp
          emptyDir: {}
        - name: raftlookupd-secret
          secret:
            secretName: raftlookupd-secret
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 1Gi
