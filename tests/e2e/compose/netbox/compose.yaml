# A file that the user's override file changes.
services:
  netbox:
    image: app:1
    command: ["false"]
    environment: { NAME: netbox, DEBUG: "on", CALLS: "redis://redis-cache env:DEBUG" }
    ports: ["28198:80"]
