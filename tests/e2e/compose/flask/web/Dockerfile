FROM app:1 AS release
ARG RELEASE
ENV NAME=flask-$RELEASE CALLS=redis://redis

FROM release AS debug
ENV NAME=debug
