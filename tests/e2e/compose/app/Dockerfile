FROM busybox:1
COPY serve /bin/
COPY index.cgi /app/cgi-bin/
STOPSIGNAL SIGKILL
CMD ["serve"]
