# Limits, and names of containers.
services:
  elasticsearch:
    image: app:1
    container_name: es01
    command: sh -c 'NAME=es-$$(ulimit -Hn) exec serve'
    environment:
      discovery.type: single-node
      LISTEN: 9200
    mem_limit: 1g
    ulimits:
      memlock: { soft: -1, hard: -1 }
      nofile: { soft: 4096, hard: 4096 }
    networks: [elastic]
  kibana:
    image: app:1
    environment: { NAME: kibana, CALLS: "http://es01:9200" }
    ports: ["28107:80/tcp", "28107:80/udp"]
    networks: [elastic]
networks:
  elastic: { driver: bridge }
