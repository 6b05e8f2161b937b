//! A route: a method and a path pattern, with its parameters and its handler.

use http::Method;
use quorate_daemon::server::Boxed;
use quorate_types::NodeName;
use serde_json::Value;

use crate::{Backend, Context, Error, Param, Reply, Result, Upload, decode::Raw, unimplemented, wording};

type Handler = Box<dyn Fn(Context) -> Boxed<Result<Value>> + Send + Sync>;

/// One method of one path.
pub struct Route {
    /// The HTTP method.
    pub method: Method,
    /// The path below `/api2/json`. `{name}` stands for one segment, and `{*name}` for all remaining ones.
    pub path: String,
    /// What the call does, in one sentence.
    pub summary: String,
    /// The parameters, except for those in the path.
    pub params: Vec<Param>,
    /// The request has a file, in a multipart body.
    pub is_upload: bool,
    /// The call needs no credentials.
    pub(crate) is_public: bool,
    pub(crate) path_params: Vec<Param>,
    handler: Handler,
}

/// The name of the parameter that a segment of a pattern stands for.
pub(crate) fn variable(segment: &str) -> Option<&str> {
    Some(segment.strip_prefix('{')?.strip_suffix('}')?.trim_start_matches('*'))
}

macro_rules! constructor {
    ($name:ident, $method:ident) => {
        pub(crate) fn $name<T: Future<Output = Result<Value>> + Send + 'static>(
            path: impl Into<String>,
            summary: impl Into<String>,
            handler: impl Fn(Context) -> T + Send + Sync + 'static,
        ) -> Self {
            Self::new(Method::$method, path.into(), summary.into(), Box::new(move |c| Box::pin(handler(c))))
        }
    };
}

impl Route {
    constructor!(get, GET);
    constructor!(post, POST);
    constructor!(put, PUT);
    constructor!(delete, DELETE);

    fn new(method: Method, path: String, summary: String, handler: Handler) -> Self {
        let declare = |name| if name == "vmid" { Param::vmid(name) } else { Param::string(name) };
        let path_params = path.split('/').filter_map(variable).map(declare).collect();
        Self {
            method,
            path,
            summary,
            params: Vec::new(),
            is_upload: false,
            is_public: false,
            path_params,
            handler,
        }
    }

    /// Adds parameters.
    pub(crate) fn params(mut self, params: impl IntoIterator<Item = Param>) -> Self {
        self.params.extend(params);
        self
    }

    /// Takes a multipart body whose last part is a file.
    pub(crate) fn upload(self) -> Self {
        Self { is_upload: true, ..self }
    }

    /// Passes no credentials on, and requires none.
    pub(crate) fn public(self) -> Self {
        Self { is_public: true, ..self }
    }

    /// Validates the parameters and runs the handler. `captured` has the values of the path's variables.
    pub(crate) async fn run(
        &self,
        backend: Backend,
        captured: Vec<String>,
        raw: Raw,
        upload: Option<Upload>,
    ) -> Result<Reply> {
        let mut arguments = raw.validate(&self.params, self.path_params.iter().zip(captured).collect())?;
        unimplemented::remove(&self.params, &mut arguments)?;
        let path: Vec<String> = self.path_params.iter().map(|param| param.name.clone()).collect();
        if let Some(node) = arguments.get_mut("node").filter(|_| path.iter().any(|name| name == "node")) {
            if node.text == "localhost" {
                node.text = backend.node().to_owned();
            }
            node.text.parse::<NodeName>().map_err(|error| Error::param("node", error.to_string()))?;
        }
        let context = Context::new(backend, arguments, path, upload);
        match (self.handler)(context.clone()).await {
            Ok(data) => Ok(context.reply(data)),
            Err(error) => Err(wording::apply(error, &context, &self.path, self.method == Method::DELETE)),
        }
    }
}
