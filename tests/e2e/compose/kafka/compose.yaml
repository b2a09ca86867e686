# A program that listens at its own name, and links.
services:
  broker:
    image: app:1
    hostname: kafka-1
    command:
      - sh
      - -c
      - LISTEN=$$(nslookup -type=a kafka-1 | awk '/^Address/ { last = $$2 } END { print last }'):9092 exec serve
    environment: { NAME: broker }
  ui:
    image: app:1
    links: ["broker:bootstrap"]
    extra_hosts: ["registry.example.com:127.0.0.1"]
    command: sh -c 'NAME=registry CALLS= LISTEN=8081 serve & exec serve'
    environment: { NAME: ui, CALLS: "http://bootstrap:9092 http://registry.example.com:8081" }
    ports: ["28114:80"]
