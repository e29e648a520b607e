# Three nodes in front of an MCP server, without Helm. Set the image, the selector of the Service ringway-servers,
# and the servers' port (3001) in that Service and in the ConfigMap. Then:
#
#   kubectl create secret generic ringway --from-literal=cluster.key="$(ringway secret)" \
#       --from-literal=admin.token="$(openssl rand -hex 32)"
#   kubectl apply -f deploy/kubernetes.yaml
#
# To update an installation of 0.8.0, first read docs/kubernetes.md#edition.
#
# Made from deploy/helm/ringway; a test compares the two.
---
# Source: ringway/templates/network.yaml
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: ringway
  labels:
    app.kubernetes.io/name: "ringway"
    app.kubernetes.io/instance: "ringway"
    app.kubernetes.io/version: "0.9.0"
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: "ringway"
      app.kubernetes.io/instance: "ringway"
  policyTypes: [Ingress]
  ingress:
    - ports: [{ port: http }, { port: admin }]    # the admin port asks for a token
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: "ringway"
              app.kubernetes.io/instance: "ringway"
      ports:
        - { port: 7400, protocol: TCP }
        - { port: 7400, protocol: UDP }

---
# Source: ringway/templates/availability.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: ringway
  labels:
    app.kubernetes.io/name: "ringway"
    app.kubernetes.io/instance: "ringway"
    app.kubernetes.io/version: "0.9.0"
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: "ringway"
      app.kubernetes.io/instance: "ringway"

---
# Source: ringway/templates/config.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: ringway-node-toml
  labels:
    app.kubernetes.io/name: "ringway"
    app.kubernetes.io/instance: "ringway"
    app.kubernetes.io/version: "0.9.0"
data:
  node.toml: upstream = ["http://ringway-servers:3001/mcp"]

---
# Source: ringway/templates/services.yaml
# For clients.
apiVersion: v1
kind: Service
metadata:
  name: ringway
  labels:
    app.kubernetes.io/name: "ringway"
    app.kubernetes.io/instance: "ringway"
    app.kubernetes.io/version: "0.9.0"
spec:
  type: ClusterIP
  selector:
    app.kubernetes.io/name: "ringway"
    app.kubernetes.io/instance: "ringway"
  ports:
    - { name: http, port: 8080, targetPort: http }
---
# Source: ringway/templates/services.yaml
# How the nodes find each other, before they are ready, too.
apiVersion: v1
kind: Service
metadata:
  name: ringway-peers
  labels:
    app.kubernetes.io/name: "ringway"
    app.kubernetes.io/instance: "ringway"
    app.kubernetes.io/version: "0.9.0"
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: "ringway"
    app.kubernetes.io/instance: "ringway"
  ports:
    - { name: peer-tcp, port: 7400 }
    - { name: peer-udp, port: 7400, protocol: UDP }
    - { name: admin, port: 9400 }
---
# Source: ringway/templates/services.yaml
# The MCP servers. Headless, so that the nodes see each pod and keep its sessions there.
apiVersion: v1
kind: Service
metadata:
  name: ringway-servers
  labels:
    app.kubernetes.io/name: "ringway"
    app.kubernetes.io/instance: "ringway"
    app.kubernetes.io/version: "0.9.0"
spec:
  clusterIP: None
  selector:
    app: mcp
  ports:
    - { name: mcp, port: 3001 }

---
# Source: ringway/templates/statefulset.yaml
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: ringway
  labels:
    app.kubernetes.io/name: "ringway"
    app.kubernetes.io/instance: "ringway"
    app.kubernetes.io/version: "0.9.0"
  annotations:
    checksum/pod: "1b2c3312113ff16a0f7959ab827823d0a635b1a50734b3ea67f5b632d0226d71"
spec:
  serviceName: ringway-peers
  replicas: 3
  # Nodes find each other in any order; updates still replace one pod after the other.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app.kubernetes.io/name: "ringway"
      app.kubernetes.io/instance: "ringway"
  template:
    metadata:
      labels:
        app.kubernetes.io/instance: ringway
        app.kubernetes.io/name: ringway
        app.kubernetes.io/version: 0.9.0
      annotations:
        checksum/config: 44136fa355b3678a1146ad16f7e8649e94fb4fc21fe77e8310c060f61caaff8a
        traffic.sidecar.istio.io/excludeInboundPorts: "7400"
        traffic.sidecar.istio.io/excludeOutboundPorts: "7400"
    spec:
      enableServiceLinks: false
      securityContext:
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 65532
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile:
          type: RuntimeDefault
      # Kubernetes fills each of these fields from the other, so a rollback must change or remove both.
      serviceAccountName: "default"
      serviceAccount: "default"
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 75
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
          - podAffinityTerm:
              labelSelector:
                matchLabels:
                  app.kubernetes.io/instance: ringway
                  app.kubernetes.io/name: ringway
              topologyKey: kubernetes.io/hostname
            weight: 1
      topologySpreadConstraints:
        - labelSelector:
            matchLabels:
              app.kubernetes.io/instance: ringway
              app.kubernetes.io/name: ringway
          maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
        - labelSelector:
            matchLabels:
              app.kubernetes.io/instance: ringway
              app.kubernetes.io/name: ringway
          maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
      containers:
        - name: ringway
          image: "ringway:0.9.0"
          imagePullPolicy: IfNotPresent
          args: [node]
          env:
            - name: RINGWAY_LISTEN
              value: 0.0.0.0:8080
            - name: RINGWAY_ADMIN
              value: 0.0.0.0:9400
            - name: RINGWAY_ADMIN_TOKEN
              valueFrom:
                secretKeyRef:
                  key: admin.token
                  name: ringway
            - name: RINGWAY_SECRET_FILE
              value: /run/ringway/cluster.key
            - name: RINGWAY_SEEDS
              value: ringway-peers:7400
            - name: RINGWAY_LOG_FORMAT
              value: json
            - name: RINGWAY_DRAIN_TIMEOUT
              value: 60s
            - name: RINGWAY_ZONE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
            - name: RINGWAY_CONFIG
              value: /etc/ringway/node.toml
            - name: STATE_DIRECTORY
              value: /var/lib/ringway
          volumeMounts:
            - mountPath: /run/ringway
              name: secret
              readOnly: true
            - mountPath: /etc/ringway
              name: config
              readOnly: true
            - mountPath: /var/lib/ringway
              name: state
            - mountPath: /tmp
              name: tmp
          ports:
            - { name: http, containerPort: 8080 }
            - { name: peer-tcp, containerPort: 7400 }
            - { name: peer-udp, containerPort: 7400, protocol: UDP }
            - { name: admin, containerPort: 9400 }
          readinessProbe:
            httpGet: { path: /readyz, port: admin }
            periodSeconds: 1
            # A short network outage must not empty the Service: a parked node keeps its client port open for 6 s.
            # A terminating pod leaves the Service at once.
            failureThreshold: 6
          livenessProbe:
            httpGet: { path: /livez, port: admin }
            periodSeconds: 10
            failureThreshold: 6
            # A hung node can't drain, so its restart does not wait for a long deadline.
            terminationGracePeriodSeconds: 75
          lifecycle:
            preStop:
              exec: { command: [ringway, drain, --deadline, "60"] }
          resources:
            limits:
              memory: 1024Mi
            requests:
              cpu: 250m
              memory: 64Mi
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
      volumes:
        - name: secret
          secret:
            defaultMode: 288
            items:
            - key: cluster.key
              path: cluster.key
            secretName: ringway
        - emptyDir: {}
          name: tmp
        - { name: config, configMap: { name: ringway-node-toml } }
        - { name: state, emptyDir: {} }
