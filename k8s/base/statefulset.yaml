apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: adpsgd
spec:
  serviceName: adpsgd
  replicas: 3
  # No node waits for another: a seed that is down must not hold up the rest.
  podManagementPolicy: Parallel
  # An update goes one pod at a time, and on to the next only once this one has served for a while.
  updateStrategy:
    type: RollingUpdate
  minReadySeconds: 10
  template:
    spec:
      serviceAccountName: adpsgd
      automountServiceAccountToken: false
      # Kubernetes would add variables such as ADPSGD_PORT for Services; unknown settings are errors.
      enableServiceLinks: false
      # More than drain_timeout_s of node.toml: SIGTERM is enough for a node to leave in good order.
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: adpsgd-node
      containers:
        - name: node
          image: adpsgd-node
          imagePullPolicy: IfNotPresent
          args: ["up"]
          env:
            - name: ADPSGD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            # The pod's own DNS name: it stays when the address changes.
            - name: ADPSGD_ADVERTISE
              value: $(ADPSGD_NAME).adpsgd:7400
            # Each run has a folder of its own, so that no model is taken for another's.
            - name: ADPSGD_RUN
              value: digits
            - name: ADPSGD_OUTPUT
              value: /runs/$(ADPSGD_RUN)
            # Who has the run's key is let in. Another one is taken up without a restart.
            - name: ADPSGD_KEY_FILE
              value: /etc/adpsgd-key/run.key
            - name: ADPSGD_CONFIG
              value: /etc/adpsgd/node.toml
            # torch would start a thread for every core of the machine, not of the pod.
            - name: OMP_NUM_THREADS
              valueFrom:
                resourceFieldRef:
                  resource: limits.cpu
            - name: XDG_RUNTIME_DIR
              value: /run/adpsgd
          ports:
            - name: grpc
              containerPort: 7400
            - name: http
              containerPort: 8400
          # Until the first answer. The script and its torch come later: that is what readiness waits for.
          startupProbe:
            httpGet:
              path: /healthz
              port: http
            periodSeconds: 2
            failureThreshold: 60
          # The daemon's event loop turns. Not whether it trains: a restart would not mend that.
          livenessProbe:
            httpGet:
              path: /healthz
              port: http
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # It has joined and holds the model: an update that goes on now loses nothing.
          readinessProbe:
            httpGet:
              path: /readyz
              port: http
            periodSeconds: 5
            timeoutSeconds: 3
          # The model in shared memory counts: 12 bytes per parameter beside what the script itself needs.
          # A malicious member of the run can make a node hold 6.3 GiB more (docs/deployment/security.md#memory).
          resources:
            requests:
              cpu: 500m
              memory: 512Mi
            limits:
              cpu: "1"
              memory: 1Gi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: ["ALL"]
          volumeMounts:
            - name: config
              mountPath: /etc/adpsgd
              readOnly: true
            - name: key
              mountPath: /etc/adpsgd-key
              readOnly: true
            - name: runs
              mountPath: /runs
            - name: runtime
              mountPath: /run/adpsgd
            - name: tmp
              mountPath: /tmp
            - name: shm
              mountPath: /dev/shm
      volumes:
        - name: config
          configMap:
            name: adpsgd
        # Made by hand, once: k8s/README.md has the command.
        - name: key
          secret:
            secretName: adpsgd-key
            defaultMode: 0440
        # The admin socket lives here. In memory: a socket needs no disk.
        - name: runtime
          emptyDir:
            medium: Memory
            sizeLimit: 1Mi
        - name: tmp
          emptyDir:
            sizeLimit: 1Gi
        # For the script's DataLoader workers: the runtime's own 64 MiB end them with a bus error. Only what they use
        # counts as the pod's memory.
        - name: shm
          emptyDir:
            medium: Memory
            sizeLimit: 4Gi
  # Checkpoints, the finished model, logs of the script, and the file that numbers the node's lives. A checkpoint has 12
  # bytes per parameter (with Adam), two are kept and a third is written. A template cannot be changed later.
  volumeClaimTemplates:
    - metadata:
        name: runs
      spec:
        accessModes: ["ReadWriteOnce"]
        resources:
          requests:
            storage: 2Gi
