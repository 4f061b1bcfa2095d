apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-tablets
data:
  tablet.toml: |
    data_dir = "/data/tablets"
    [tablet]
    listen = "127.0.0.1:7300"
    names = ["r0"]
    [metrics]
    listen = "0.0.0.0:9465"
    insecure = true
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
spec:
  clusterIP: None
  selector:
    app: {{ .Release.Name }}
  ports:
    - name: tablets
      port: 9465
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
spec:
  serviceName: {{ .Release.Name }}
  # Lets an upgrade replace a pod even if it is not ready.
  podManagementPolicy: Parallel
  # Each pod runs an applier. untorn's schema allows only one unless the transaction log is shared.
  replicas: {{ .Values.untorn.applier.replicas }}
  selector:
    matchLabels:
      app: {{ .Release.Name }}
  template:
    metadata:
      labels:
        app: {{ .Release.Name }}
        {{- include "untorn.sidecar.labels" .Subcharts.untorn | nindent 8 }}
      annotations:
        {{- include "untorn.sidecar.annotations" .Subcharts.untorn | nindent 8 }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 45
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: { type: RuntimeDefault }
      containers:
        # The database.
        - name: tablets
          image: {{ .Values.image | quote }}
          args: [tablet, --config, /etc/tablets/tablet.toml]
          ports:
            - name: tablets
              containerPort: 9465
          readinessProbe:
            httpGet: { path: /readyz, port: tablets }
          resources:
            requests: { cpu: 500m, memory: 1Gi }
            limits: { memory: 2Gi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: tablets, mountPath: /etc/tablets, readOnly: true }
            - { name: data, mountPath: /data }
        # The untorn sidecar.
        {{- include "untorn.sidecar.container" .Subcharts.untorn | nindent 8 }}
      volumes:
        - name: tablets
          configMap: { name: {{ .Release.Name }}-tablets }
        {{- include "untorn.sidecar.volumes" .Subcharts.untorn | nindent 8 }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: {{ .Values.storage }}
    {{- include "untorn.sidecar.volumeClaimTemplate" .Subcharts.untorn | nindent 4 }}
