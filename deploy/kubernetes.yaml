# Three nodes in front of an MCP server, without Helm. Set RINGWAY_UPSTREAM below, then:
#
#   kubectl create secret generic ringway --from-literal=cluster.key="$(ringway secret)" \
#       --from-literal=admin.token="$(openssl rand -hex 32)"
#   kubectl apply -f deploy/kubernetes.yaml
#
# Made from deploy/helm/ringway; a test compares the two.
---
# Source: ringway/templates/network.yaml
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: ringway
  labels:
    app.kubernetes.io/name: ringway
    app.kubernetes.io/instance: ringway
    app.kubernetes.io/version: "0.3.0"
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: ringway
      app.kubernetes.io/instance: ringway
  policyTypes: [Ingress]
  ingress:
    - ports: [{ port: http }, { port: admin }]    # the admin port asks for a token
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: ringway
              app.kubernetes.io/instance: ringway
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
    app.kubernetes.io/name: ringway
    app.kubernetes.io/instance: ringway
    app.kubernetes.io/version: "0.3.0"
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: ringway
      app.kubernetes.io/instance: ringway

---
# Source: ringway/templates/services.yaml
# For clients.
apiVersion: v1
kind: Service
metadata:
  name: ringway
  labels:
    app.kubernetes.io/name: ringway
    app.kubernetes.io/instance: ringway
    app.kubernetes.io/version: "0.3.0"
spec:
  type: ClusterIP
  selector:
    app.kubernetes.io/name: ringway
    app.kubernetes.io/instance: ringway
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
    app.kubernetes.io/name: ringway
    app.kubernetes.io/instance: ringway
    app.kubernetes.io/version: "0.3.0"
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: ringway
    app.kubernetes.io/instance: ringway
  ports:
    - { name: peer-tcp, port: 7400 }
    - { name: peer-udp, port: 7400, protocol: UDP }
    - { name: admin, port: 9400 }

---
# Source: ringway/templates/statefulset.yaml
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: ringway
  labels:
    app.kubernetes.io/name: ringway
    app.kubernetes.io/instance: ringway
    app.kubernetes.io/version: "0.3.0"
spec:
  serviceName: ringway-peers
  replicas: 3
  # Nodes find each other in any order; updates still replace one pod after the other.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app.kubernetes.io/name: ringway
      app.kubernetes.io/instance: ringway
  template:
    metadata:
      labels:
        app.kubernetes.io/name: ringway
        app.kubernetes.io/instance: ringway
        app.kubernetes.io/version: "0.3.0"
      annotations:
        # A sidecar that accepts connections for a dead pod hides its death.
        traffic.sidecar.istio.io/excludeInboundPorts: "7400"
        traffic.sidecar.istio.io/excludeOutboundPorts: "7400"
    spec:
      enableServiceLinks: false
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 75
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: { type: RuntimeDefault }
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: ringway
              app.kubernetes.io/instance: ringway
      containers:
        - name: ringway
          image: "ringway:0.3.0"
          imagePullPolicy: IfNotPresent
          args: [node]
          env:
            - { name: RINGWAY_LISTEN, value: "0.0.0.0:8080" }
            # The kubelet and Prometheus ask here; the token protects the rest.
            - { name: RINGWAY_ADMIN, value: "0.0.0.0:9400" }
            - name: RINGWAY_ADMIN_TOKEN
              valueFrom:
                secretKeyRef: { name: ringway, key: admin.token }
            - { name: RINGWAY_SECRET_FILE, value: /run/ringway/cluster.key }
            - { name: RINGWAY_SEEDS, value: "ringway-peers:7400" }
            - { name: RINGWAY_LOG_FORMAT, value: json }
            - name: RINGWAY_UPSTREAM
              value: "http://mcp:3001/mcp"
          ports:
            - { name: http, containerPort: 8080 }
            - { name: peer-tcp, containerPort: 7400 }
            - { name: peer-udp, containerPort: 7400, protocol: UDP }
            - { name: admin, containerPort: 9400 }
          readinessProbe:
            httpGet: { path: /readyz, port: admin }
            periodSeconds: 1
            failureThreshold: 1
          livenessProbe:
            httpGet: { path: /livez, port: admin }
            periodSeconds: 10
            failureThreshold: 6
          lifecycle:
            preStop:
              exec: { command: [ringway, drain, --deadline, "60"] }
          resources:
            limits:
              memory: 512Mi
            requests:
              cpu: 250m
              memory: 64Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: secret, mountPath: /run/ringway, readOnly: true }
      volumes:
        - name: secret
          secret:
            secretName: ringway
            defaultMode: 0440
            items: [{ key: cluster.key, path: cluster.key }]
