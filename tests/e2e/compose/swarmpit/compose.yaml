# A stack for Swarm: replicas, a service on each node, and policies.
services:
  app:
    image: app:1
    environment: { NAME: app, CALLS: "http://agent" }
    ports:
      - { target: 80, published: 28116, mode: ingress }
    deploy:
      replicas: 2
      resources:
        limits: { cpus: "0.50", memory: 128M }
        reservations: { cpus: "0.05", memory: 16M }
      update_config: { parallelism: 2, delay: 5s, order: start-first, failure_action: rollback }
      restart_policy: { condition: on-failure, delay: 2s, max_attempts: 3 }
      placement:
        constraints: [node.role == manager]
    depends_on: [agent]
  agent:
    image: app:1
    environment: { NAME: agent }
    deploy:
      mode: global
      labels: { swarmpit.agent: "true" }
networks:
  default: { driver: overlay }
