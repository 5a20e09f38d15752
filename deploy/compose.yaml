# Three nodes on one machine; docs/operating/deployment.md has the preparatory steps.
# Each node mounts only its own private key. certs/ca.key stays on the host.
x-node: &node
  build: { context: .., dockerfile: deploy/Containerfile }
  restart: on-failure
  read_only: true
  cap_drop: [ALL]
  group_add: ["${KEYS_GROUP:?set to the id of the group that can read certs and admin.pass}"]
  ulimits: { nofile: 65536, core: 0 }

services:
  quorate-1:
    <<: *node
    command: --role node --id 1
    ports: ["127.0.0.1:7001:7001", "127.0.0.1:7201:7201"]
    volumes:
      - ./cluster.yaml:/etc/quorate/cluster.yaml:ro
      - ./admin.pass:/etc/quorate/admin.pass:ro
      - ./certs/ca.crt:/etc/quorate/certs/ca.crt:ro
      - ./certs/node-1.crt:/etc/quorate/certs/node-1.crt:ro
      - ./certs/node-1.key:/etc/quorate/certs/node-1.key:ro
      - data-1:/var/lib/quorate
  quorate-2:
    <<: *node
    command: --role node --id 2
    ports: ["127.0.0.1:7002:7001", "127.0.0.1:7202:7201"]
    volumes:
      - ./cluster.yaml:/etc/quorate/cluster.yaml:ro
      - ./admin.pass:/etc/quorate/admin.pass:ro
      - ./certs/ca.crt:/etc/quorate/certs/ca.crt:ro
      - ./certs/node-2.crt:/etc/quorate/certs/node-2.crt:ro
      - ./certs/node-2.key:/etc/quorate/certs/node-2.key:ro
      - data-2:/var/lib/quorate
  quorate-3:
    <<: *node
    command: --role node --id 3
    ports: ["127.0.0.1:7003:7001", "127.0.0.1:7203:7201"]
    volumes:
      - ./cluster.yaml:/etc/quorate/cluster.yaml:ro
      - ./admin.pass:/etc/quorate/admin.pass:ro
      - ./certs/ca.crt:/etc/quorate/certs/ca.crt:ro
      - ./certs/node-3.crt:/etc/quorate/certs/node-3.crt:ro
      - ./certs/node-3.key:/etc/quorate/certs/node-3.key:ro
      - data-3:/var/lib/quorate

volumes: { data-1: {}, data-2: {}, data-3: {} }
