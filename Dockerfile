# Builds the image from the sources, for the architecture of the container engine:
#
#   docker build -t millrace .
#   docker run -p 127.0.0.1:9092:9092 -v logs:/data millrace

FROM docker.io/library/rust:1.100-bookworm AS build
ARG MILLRACE_PROFILE=release
ARG MILLRACE_COMMIT
WORKDIR /src
COPY . .
RUN deploy/compile.sh "$(uname -m)" millrace && deploy/context.sh "$(uname -m)" / && rm -r target

# .ci/installed checks that this stage equals deploy/Containerfile.
FROM scratch
ARG TARGETARCH
COPY --from=build image/$TARGETARCH/ /
# Group 0 owns the empty data directories and has access, for platforms that assign an arbitrary user.
COPY --from=build --chown=10001:0 --chmod=775 volume/ /
USER 10001
VOLUME /data
EXPOSE 9092 9095
ENTRYPOINT ["/bin/millrace"]
CMD ["--config", "/etc/millrace/server.properties"]
