# Data in a directory that doesn't exist yet. This `db` is not that of the other projects.
services:
  server:
    image: app:1
    environment: { NAME: gitea, CALLS: "http://db write:/data/repository" }
    volumes:
      - ./gitea:/data
      - /etc/localtime:/etc/localtime:ro
    ports: ["28108:80"]
  db:
    image: app:1
    environment: { NAME: own-db }
