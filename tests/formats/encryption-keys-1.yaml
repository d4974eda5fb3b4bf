# Landline's encryption keys. If this file is lost, so are the messages: back it up, and keep it out of version control.
# `landline encryption-keys` rewrites this file, and does not keep comments.
default_key: "projects/landline/locations/global/keyRings/landline/cryptoKeys/default"
keys:
  "projects/landline/locations/global/keyRings/landline/cryptoKeys/default":
    projects: ["*"]
    versions:
      - number: 1
        id: "a50a9ff5b5cd54b8"
        secret: "CAgICAgICAgICAgICAgICAgICAgICAgICAgICAgICAg="
  "projects/shop/locations/global/keyRings/landline/cryptoKeys/orders":
    projects: ["shop"]
    versions:
      - number: 1
        id: "49599427af8873fe"
        destroyed: "ddf36319f394c1b7"
      - number: 2
        id: "9c07e489c17c2d50"
        secret: "BwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwc="
# Keep this line last. It shows that the file is complete.
format: 1
