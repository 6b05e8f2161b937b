# `make lint` runs `buf lint`, and `buf breaking` against the released API.
version: v2
lint:
  use: [STANDARD]
breaking:
  use: [FILE]
