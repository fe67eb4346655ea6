apiVersion: apps/v1
kind: Deployment
metadata:
  name: shop
spec:
  replicas: 4
  strategy:
    rollingUpdate: {maxUnavailable: 0}
  selector:
    matchLabels: {app: shop}
  template:
    metadata:
      labels: {app: shop}
    spec:
      terminationGracePeriodSeconds: 30
      initContainers:
        # Fails and retries until the pre-deploy migrations are applied.
        - name: check-schema
          image: registry.example.com/shop:2.0
          command: [python, manage.py, migrate, --check, --pre-deploy]
      containers:
        - name: web
          image: registry.example.com/shop:2.0
          command: [gunicorn, --bind=0.0.0.0:8000, shop.wsgi]
          ports:
            - containerPort: 8000
          readinessProbe:
            httpGet: {path: /, port: 8000}
