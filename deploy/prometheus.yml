# Scrapes a local cluster of three replicas and three nodes at the default PORT_BASE (7400), with fixed targets.
# It has no certificate, so with TLS it gets no series that name objects, such as pods.
# For these, for any other cluster, and for discovery of added nodes, use qd prometheus or make prometheus.
#   prometheus --config.file=deploy/prometheus.yml --web.listen-address=127.0.0.1:9090 --storage.tsdb.path=/tmp/qd-prometheus
#
# One process has several roles but is scraped only once. Its job has the name that dashboards for its main role expect.
# Replicas export etcd_*, apiserver_*, scheduler_* and workqueue_*. Agents export kubelet_* and kubeproxy_*.
global:
  scrape_interval: 5s
  evaluation_interval: 5s
  external_labels: {cluster: local}

rule_files: [alerts.yml]

scrape_configs:
  - job_name: kube-apiserver
    static_configs:
      - targets: ["127.0.0.1:7411", "127.0.0.1:7421", "127.0.0.1:7431"]
        labels:
          cluster: local
  - job_name: kubelet
    honor_labels: true
    static_configs: &agents
      - {targets: ["127.0.0.1:7503"], labels: {cluster: local, node: node-1}}
      - {targets: ["127.0.0.1:7505"], labels: {cluster: local, node: node-2}}
      - {targets: ["127.0.0.1:7507"], labels: {cluster: local, node: node-3}}
    relabel_configs: &path
      - {source_labels: [__metrics_path__], target_label: metrics_path}
  - job_name: cadvisor
    metrics_path: /metrics/cadvisor
    honor_labels: true
    static_configs: *agents
    relabel_configs: *path
