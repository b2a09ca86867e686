# A service that uses the network interface of another one, after a third has prepared its volume.
services:
  tunnel:
    image: app:1
    environment: { NAME: tunnel, CALLS: "http://127.0.0.1:3000" }
    ports: ["28118:80"]
  site:
    image: app:1
    network_mode: service:tunnel
    environment: { NAME: site, LISTEN: 3000, CALLS: "file:/state/prepared" }
    volumes_from: [prepare]
    depends_on:
      prepare: { condition: service_completed_successfully }
  prepare:
    image: app:1
    command: sh -c 'echo prepared >/state/prepared'
    volumes: [/state]
