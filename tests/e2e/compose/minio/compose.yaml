# Peers that are healthy only when they reach each other.
x-peer: &peer
  image: app:1
  healthcheck:
    test: wget -qO- http://minio1 && wget -qO- http://minio2
    interval: 10s
services:
  minio1: { <<: *peer, environment: [NAME=one] }
  minio2: { <<: *peer, environment: [NAME=two] }
  gateway:
    image: app:1
    environment: { NAME: gateway, CALLS: "http://minio1 http://minio2" }
    ports: ["28115:80"]
    depends_on:
      minio1: { condition: service_healthy }
      minio2: { condition: service_healthy }
