# Anchors and profiles. .env chooses `flower`.
x-common: &common
  image: ${AIRFLOW_IMAGE:-app:1}
  user: "${AIRFLOW_UID:-50000}:0"
  environment: &variables
    NAME: scheduler
    LISTEN: 8080
services:
  scheduler: *common
  flower:
    <<: *common
    profiles: [flower]
    environment:
      <<: *variables
      NAME: flower
      CALLS: http://scheduler:8080 http://cli:8080
    ports: ["28110:8080"]
  cli:
    <<: *common
    profiles: [debug]
