# A server in Kubernetes: one pod with two ranks, which answers from the newest checkpoint of a run on a volume.
#
# The image needs hpcai with its extra `serve`, and an MPI; set its name below. Clients need the key in the secret hpcai-key:
# kubectl create secret generic hpcai-key --from-literal=keys=$(openssl rand -hex 32)
apiVersion: apps/v1
kind: Deployment
metadata:
  name: hpcai-serve
spec:
  replicas: 1
  selector:
    matchLabels:
      app: hpcai-serve
  template:
    metadata:
      labels:
        app: hpcai-serve
    spec:
      terminationGracePeriodSeconds: 40
      containers:
        - name: server
          image: hpcai:latest
          # Open MPI's mpirun takes the TERM by which Kubernetes ends a pod as an order to kill, and hands USR1 on to its ranks.
          # Without --bind-to none the ranks of every pod on a host would be bound to its first two cores.
          command: ["/bin/bash", "-c"]
          args:
            - >-
              trap 'kill -USR1 $child' TERM;
              mpirun -n 2 --bind-to none python3 -m hpcai.serve "$@" & child=$!;
              while kill -0 $child 2>/dev/null; do wait $child; done;
              wait $child
            - hpcai
            - /runs/hpcai
            - --mesh
            - tp=2
            - --host
            - 0.0.0.0
            - --key-file
            - /keys/keys
          env:
            - name: OMPI_ALLOW_RUN_AS_ROOT
              value: "1"
            - name: OMPI_ALLOW_RUN_AS_ROOT_CONFIRM
              value: "1"
          ports:
            - containerPort: 8000
          startupProbe: # while the checkpoint is loaded nobody listens
            httpGet:
              path: /v2/health/live
              port: 8000
            failureThreshold: 60
          livenessProbe:
            httpGet:
              path: /v2/health/live
              port: 8000
          readinessProbe:
            httpGet:
              path: /v2/health/ready
              port: 8000
            periodSeconds: 5
          resources:
            limits:
              cpu: "2"
              memory: 4Gi
          volumeMounts:
            - name: runs
              mountPath: /runs
              readOnly: true
            - name: keys
              mountPath: /keys
              readOnly: true
            - name: memory
              mountPath: /dev/shm
      volumes:
        - name: runs
          persistentVolumeClaim:
            claimName: hpcai-runs
        - name: keys
          secret:
            secretName: hpcai-key
        - name: memory # a pod's own /dev/shm has 64 MiB, which is too little for ranks that share arrays
          emptyDir:
            medium: Memory
            sizeLimit: 1Gi
---
apiVersion: v1
kind: Service
metadata:
  name: hpcai-serve
spec:
  selector:
    app: hpcai-serve
  ports:
    - port: 8000
