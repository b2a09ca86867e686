# A project with a name, variables in .env, and a service that extends one of another file.
name: photos
services:
  immich_server:
    image: app:${IMMICH_VERSION:?choose a version}
    environment: { NAME: "$COMPOSE_PROJECT_NAME", CALLS: "http://Machine_Learning" }
    ports: ["${WEB_PORT}:80"]
  Machine_Learning:
    extends: { file: hardware/variants.yaml, service: cpu }
    environment: [NAME=learning]
