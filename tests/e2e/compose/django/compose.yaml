# The database must be healthy for the migration, and the migration done for the report. Neither is tried twice.
services:
  web:
    image: app:1
    environment: { NAME: django, CALLS: "postgres://db" }
    ports: ["28104:80"]
    depends_on:
      report: { condition: service_completed_successfully }
  report:
    image: postgres:15
    entrypoint: psql -h db -c 'select * from polls'
    depends_on:
      migrate: { condition: service_completed_successfully }
  migrate:
    image: postgres:15
    entrypoint: []
    command: psql -h db -c 'select pg_sleep(1); create table polls (id int)'
    depends_on:
      db: { condition: service_healthy }
  db:
    image: postgres:15
    shm_size: 128mb
    healthcheck:
      test: ["CMD-SHELL", "pg_isready -h db"]
      interval: 5s
      retries: 10
