# Four nodes, each on a machine of its own. Pod node-0 is node n0. Needs Kubernetes 1.28: see docs/operate/deployment.md.
apiVersion: v1
kind: Namespace
metadata: {name: quorumcache}
---
apiVersion: v1
kind: Service
metadata: {name: nodes}
spec:
  clusterIP: None
  publishNotReadyAddresses: true  # A node becomes ready only after it has found its peers.
  selector: {app.kubernetes.io/name: quorumcache-node}
  ports: [{name: node, port: 7411}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: nodes}
spec:
  maxUnavailable: 1
  # A pod that is not ready may already be part of a quorum, so AlwaysAllow could stop the cluster.
  # A drain still evicts one broken pod, if the three others are ready.
  unhealthyPodEvictionPolicy: IfHealthyBudget
  selector:
    matchLabels: {app.kubernetes.io/name: quorumcache-node}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: node}
spec:
  serviceName: nodes
  replicas: 4  # The signed configuration names the nodes, so scaling alone adds none.
  podManagementPolicy: Parallel  # The first node cannot become ready alone.
  # With Parallel, a rolling update stops a pod although another is not ready, and it ignores the disruption budget.
  # update.sh evicts the pods instead. The null lets `kubectl apply` change a StatefulSet that has rolling updates.
  updateStrategy: {type: OnDelete, rollingUpdate: null}
  selector:
    matchLabels: {app.kubernetes.io/name: quorumcache-node}
  template:
    metadata:
      labels: {app.kubernetes.io/name: quorumcache-node}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 30  # An orderly stop takes up to 25 s.
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: quorumcache-node}
      initContainers:
        # The node's key and its record of signed seals are on the volume, not in a Secret. A Secret would give all keys
        # to every machine. It would also let a node that lost its volume start with an outdated record.
        - name: wait-for-key
          image: quorumcache
          command:
            - sh
            - -c
            - |
              until [ -s cluster.toml ]; do echo "waiting for the node's key and cluster.toml"; sleep 5; done
              chmod 600 keys/*.key
          securityContext: &restricted
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts: &mounts
            - {name: state, mountPath: /var/lib/quorumcache}
            - {name: tmp, mountPath: /tmp}
      containers:
        - name: node
          image: quorumcache
          args:
            - node
            - --name=n$(INDEX)
            - --listen=0.0.0.0:7411
            - --storage=sqlite
            - --durability=power
            - --data-dir=data
            - --memory-mib=256
            - --log-format=json
          env:
            - name: INDEX
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}
          ports: [{name: node, containerPort: 7411}]
          resources:
            requests: {cpu: "1", memory: 1Gi}
            limits: {memory: 1Gi}
          startupProbe:  # A node listens only after it has loaded its entries, and perhaps rewritten its database.
            httpGet: {path: /healthz, port: node, scheme: HTTPS}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 180
          livenessProbe:
            httpGet: {path: /healthz, port: node, scheme: HTTPS}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: node, scheme: HTTPS}
            periodSeconds: 5
            timeoutSeconds: 5
            # Clients need time to find the pod's new address. Until then, no other pod may be stopped.
            successThreshold: 10
          securityContext: *restricted
          volumeMounts: *mounts
      volumes: [{name: tmp, emptyDir: {}}]
  volumeClaimTemplates:
    - metadata: {name: state}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
