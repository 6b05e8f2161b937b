# The TypeScript of the APIs: read by `buf generate`, which `npm run build` calls.
version: v2
plugins:
  - local: protoc-gen-es
    out: gen
    # Node.js runs the unit tests from the sources, and cannot run an `enum`.
    opt: [target=ts, erasable_syntax=true, import_extension=js]
