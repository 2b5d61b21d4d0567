# Your application, with an agent as its sidecar. Needs Kubernetes 1.29: see docs/operate/deployment.md.
apiVersion: apps/v1
kind: Deployment
metadata: {name: application}
spec:
  replicas: 2
  selector:
    matchLabels: {app.kubernetes.io/name: application}
  template:
    metadata:
      labels: {app.kubernetes.io/name: application}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 60  # More than --stop-wait and the 25 s of an orderly stop together.
      securityContext:
        runAsNonRoot: true
        fsGroup: 10001  # All containers join this group. It gets the Secret's files, and the agent admits it.
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        - name: agent
          image: quorumcache:0.13.0  # The application needs the same version of quorumcache.
          restartPolicy: Always  # This makes it a sidecar.
          args:
            - agent
            - --cluster=/etc/quorumcache/cluster/cluster.toml
            # If the application only reads: put keys/read-only.key into the Secret instead, and add --read-only.
            - --key=/etc/quorumcache/key/writer.key
            - --socket=/run/quorumcache/agent.sock
            - --group=10001
            - --stop-wait=30
            - --metrics-listen=0.0.0.0:7413
            - --log-format=json
          ports: [{name: agent-metrics, containerPort: 7413}]
          resources:
            requests: {cpu: 250m, memory: 256Mi}
            limits: {memory: 1Gi}
          # No probe asks /readyz, because an outage of the cache must not take the application out of service.
          startupProbe:  # Without it, the application starts before the agent listens, and its first calls fail.
            httpGet: {path: /healthz, port: 7413}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 60
          livenessProbe:
            httpGet: {path: /healthz, port: 7413}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          securityContext:
            runAsUser: 10001
            runAsGroup: 10001
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: cluster, mountPath: /etc/quorumcache/cluster, readOnly: true}
            - {name: key, mountPath: /etc/quorumcache/key, readOnly: true}
            - {name: socket, mountPath: /run/quorumcache}
      containers:
        - name: application
          image: your-application  # It uses SyncClient(agent="/run/quorumcache/agent.sock"), and never sees the key.
          securityContext:
            runAsUser: 10002
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: socket, mountPath: /run/quorumcache}
      volumes:
        - {name: socket, emptyDir: {}}
        - {name: cluster, configMap: {name: quorumcache-cluster}}
        - {name: key, secret: {secretName: quorumcache-writer, defaultMode: 288}}  # That is 0440.
