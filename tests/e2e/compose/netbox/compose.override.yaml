services:
  netbox:
    command: [serve]
    environment:
      DEBUG: !reset null
    ports: !override ["28112:80"]
  redis-cache:
    image: redis:7
