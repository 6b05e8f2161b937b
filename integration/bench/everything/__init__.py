"""Times every feature through the CLI, gRPC and REST, on a small cluster and on one that is ten times as full.

`table` lists what is timed, and `population` fills the cluster. `clients` performs a row, `usage` measures it, and
`report` ranks the results. `burst` compares parallel calls with serial ones.
"""
