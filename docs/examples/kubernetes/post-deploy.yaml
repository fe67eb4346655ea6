apiVersion: batch/v1
kind: Job
metadata:
  name: shop-post-deploy
  annotations:
    helm.sh/hook: post-install,post-upgrade
    helm.sh/hook-delete-policy: before-hook-creation
    argocd.argoproj.io/hook: PostSync
    argocd.argoproj.io/hook-delete-policy: BeforeHookCreation
spec:
  backoffLimit: 2
  template:
    spec:
      restartPolicy: Never
      initContainers:
        # Outlast terminationGracePeriodSeconds so old pods can finish their requests.
        - name: wait-for-old-pods
          image: registry.example.com/shop:2.0
          command: [sleep, "40"]
      containers:
        - name: migrate
          image: registry.example.com/shop:2.0
          command: [python, manage.py, migrate, --noinput]
