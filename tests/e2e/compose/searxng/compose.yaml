# A hardened container.
services:
  searxng:
    image: app:1
    read_only: true
    tmpfs: ["/cache:size=8m"]
    cap_drop: [ALL]
    cap_add: [CHOWN]
    security_opt: ["no-new-privileges:true"]
    pids_limit: 64
    logging: { driver: json-file }
    environment: { NAME: searxng, LISTEN: 8080, CALLS: "redis://valkey write:/cache/page write:/page" }
    ports: ["28119:8080"]
  valkey:
    image: redis:7
    command: --protected-mode no --save ""
    stop_grace_period: 5s
