# qd chaos app examples/shop/small --check examples/shop/orders-are-complete.sh
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: shop
resources: [services.yaml, orders.yaml]
configMapGenerator:
  - name: shop
    files: [shop.py]
