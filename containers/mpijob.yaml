# Training as an MPIJob of Kubeflow's mpi-operator (v2beta1): two workers with four ranks each, on a volume that all share.
#
# The launcher is a Kubernetes Job. Exit code 85 (asked to leave, a checkpoint is written), a lost worker and every other failure
# start it again, up to backoffLimit times; it goes on from the newest checkpoint on the volume. Workers are started again as well.
# The image needs hpcai, Open MPI, and an sshd that listens as the operator's own images do (sshd -De); set its name below.
apiVersion: kubeflow.org/v2beta1
kind: MPIJob
metadata:
  name: hpcai
spec:
  mpiImplementation: OpenMPI
  slotsPerWorker: 4
  sshAuthMountPath: /root/.ssh
  runPolicy:
    cleanPodPolicy: Running
    backoffLimit: 100
    ttlSecondsAfterFinished: 86400
  mpiReplicaSpecs:
    Launcher:
      replicas: 1
      restartPolicy: OnFailure
      template:
        spec:
          terminationGracePeriodSeconds: 120
          containers:
            - name: launcher
              image: hpcai:latest
              workingDir: /runs
              # USR1 is what mpirun hands on to its ranks; it would take the TERM by which Kubernetes ends a pod as an order to kill.
              command: ["/bin/bash", "-c"]
              args:
                - >-
                  trap 'kill -USR1 $child' TERM;
                  mpirun -n 8 --bind-to none python3 -m hpcai.train --resume auto --run-dir /runs/hpcai "$@" & child=$!;
                  while kill -0 $child 2>/dev/null; do wait $child; done;
                  wait $child
                - hpcai
                - --data
                - digits
                - --epochs
                - "50"
              env:
                - name: OMPI_ALLOW_RUN_AS_ROOT
                  value: "1"
                - name: OMPI_ALLOW_RUN_AS_ROOT_CONFIRM
                  value: "1"
                # The operator sets these three under their names of Open MPI 4. Open MPI 5 needs them to reach the workers.
                - name: PRTE_MCA_prte_default_hostfile
                  value: /etc/mpi/hostfile
                - name: PRTE_MCA_prte_keep_fqdn_hostnames
                  value: "true"
                - name: PRTE_MCA_plm_ssh_args
                  value: -o ConnectionAttempts=10
              resources:
                limits:
                  cpu: "1"
                  memory: 1Gi
              volumeMounts:
                - name: runs
                  mountPath: /runs
          volumes:
            - name: runs
              persistentVolumeClaim:
                claimName: hpcai-runs
    Worker:
      replicas: 2
      restartPolicy: OnFailure
      template:
        spec:
          containers:
            - name: worker
              image: hpcai:latest
              workingDir: /runs
              command: ["/usr/sbin/sshd"]
              args: ["-De"]
              resources:
                limits:
                  cpu: "4"
                  memory: 8Gi
              volumeMounts:
                - name: runs
                  mountPath: /runs
                - name: memory
                  mountPath: /dev/shm
          volumes:
            - name: runs
              persistentVolumeClaim:
                claimName: hpcai-runs
            - name: memory # a pod's own /dev/shm has 64 MiB, which is too little for ranks that share arrays
              emptyDir:
                medium: Memory
                sizeLimit: 4Gi
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: hpcai-runs
spec:
  accessModes: ["ReadWriteMany"]
  resources:
    requests:
      storage: 10Gi
