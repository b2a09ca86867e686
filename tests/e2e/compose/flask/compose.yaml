# An image that is built, with its sources mounted for development.
services:
  web:
    build:
      context: web
      target: release
      args: ["RELEASE=${RELEASE:-1}"]
    ports: ["28103:80"]
    volumes: ["./web:/code"]
    depends_on: [redis]
    deploy:
      update_config: { monitor: 0s }
  redis:
    image: redis:7
