# Configuration in directories beside the file, and a port for localhost only.
services:
  prometheus:
    image: app:1
    environment: { NAME: prometheus, LISTEN: 9090, CALLS: "file:/etc/prometheus/targets" }
    volumes: ["./prometheus:/etc/prometheus"]
    ports: ["127.0.0.1:28199:9090"]
  grafana:
    image: app:1
    user: "472"
    environment: { NAME: grafana, LISTEN: 3000, CALLS: "http://prometheus:9090 file:/etc/grafana/sources/main" }
    volumes: ["./grafana/:/etc/grafana/:ro"]
    ports: ["28106:3000"]
