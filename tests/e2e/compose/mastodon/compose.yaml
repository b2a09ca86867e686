# A file of variables, and an internal network.
services:
  web:
    image: app:1
    env_file:
      - .env.production
      - { path: .env.local, required: false }
    environment: { NAME: mastodon }
    networks: [external_network, internal_network]
    ports: ["28109:80"]
  redis:
    image: redis:7
    networks: [internal_network]
networks:
  external_network:
  internal_network: { internal: true }
