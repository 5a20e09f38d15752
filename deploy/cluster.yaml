# Three hosts, with users and TLS on every port. Paths are relative to this file. The repository's
# top-level cluster.yaml documents every field.
cluster: quorate
nodes:
  - { id: 1, host: quorate-1, client: 7001, peer: 7101, http: 7201, sentinel: 7301 }
  - { id: 2, host: quorate-2, client: 7001, peer: 7101, http: 7201, sentinel: 7301 }
  - { id: 3, host: quorate-3, client: 7001, peer: 7101, http: 7201, sentinel: 7301 }
bind: 0.0.0.0
data: /var/lib/quorate
tls: { dir: certs }
users:
  - { name: admin, password: { file: admin.pass }, rules: "~* &* +@all" }
