//! Tests of the store, the recorder and the layer together.
