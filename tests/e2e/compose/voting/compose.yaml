# Two networks: the front reaches the queue only through the service between them.
services:
  front:
    image: app:1
    environment: { NAME: front, CALLS: "http://vote redis://redis redis://redis.voting" }
    ports: ["28102:80"]
    networks: [front-tier]
  vote:
    image: app:1
    environment: { NAME: vote, CALLS: "redis://redis" }
    networks: [front-tier, back-tier]
    depends_on:
      redis: { condition: service_healthy }
  redis:
    image: redis:7
    networks: [back-tier]
    volumes: ["./checks:/checks:ro"]
    healthcheck: { test: /checks/redis.sh, interval: 5s }
networks:
  front-tier:
  back-tier:
