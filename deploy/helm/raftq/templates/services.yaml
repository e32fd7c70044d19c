{{- $node := list . "node" -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ include "raftq.name" . }}-nodes
  labels:
    {{- include "raftq.labels" $node | nindent 4 }}
spec:
  {{- include "raftq.ipFamilies" . | indent 2 }}
  clusterIP: None
  # The nodes must resolve each other's names to become ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "raftq.selector" $node | nindent 4 }}
  ports:
    - {name: client, port: 7400, targetPort: client}
    - {name: peer, port: 7500, targetPort: peer}
    - {name: admin, port: 7600, targetPort: admin}
---
# For a client's first contact. It then connects to the nodes by their own names.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "raftq.service" . }}
  labels:
    {{- include "raftq.labels" $node | nindent 4 }}
spec:
  {{- include "raftq.ipFamilies" . | indent 2 }}
  selector:
    {{- include "raftq.selector" $node | nindent 4 }}
  ports:
    - {name: client, port: 7400, targetPort: client}
