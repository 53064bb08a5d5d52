# Mounts the volume of a stopped member, for `raftlookupd restore` and `raftlookupd recover`. It also works with the Helm
# chart. "Restore" in docs/kubernetes.md shows how to fill in the member and the image.
apiVersion: v1
kind: Pod
metadata:
  name: MEMBER-maintenance
spec:
  restartPolicy: Never
  # As process 1, sleep ignores SIGTERM.
  terminationGracePeriodSeconds: 1
  # Must match the members' security context, so that they own the restored files.
  securityContext:
    runAsNonRoot: true
    runAsUser: 1000
    runAsGroup: 1000
    fsGroup: 1000
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile:
      type: RuntimeDefault
  containers:
    - name: maintenance
      image: IMAGE
      command: [sleep, "86400"]
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities:
          drop: [ALL]
      volumeMounts:
        - name: data
          mountPath: /data
        - name: tmp
          mountPath: /tmp
  volumes:
    - name: data
      persistentVolumeClaim:
        claimName: data-MEMBER
    - name: tmp
      emptyDir: {}
