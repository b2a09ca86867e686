# A site and its database, with passwords among the variables.
version: "3.8"
services:
  db:
    image: postgres:15
    restart: always
    volumes:
      - db_data:/data
    expose: [5432]
  wordpress:
    image: app:1
    restart: always
    ports:
      - 28101:80
    environment:
      - NAME=wordpress
      - CALLS=postgres://db env:DB_PASSWORD
      - DB_PASSWORD=quill
volumes:
  db_data:
