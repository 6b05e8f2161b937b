//! The OpenAPI 3.1 description, generated from the route table.

use std::sync::LazyLock;

use bytes::Bytes;
use http::Method;
use serde_json::{Map, Value, json};

use crate::{Param, Route, param::Kind, reply::object, route::variable, table::ROUTES};

/// The encoded description.
pub(crate) static DOCUMENT: LazyLock<Bytes> = LazyLock::new(|| document().to_string().into());

fn document() -> Value {
    let mut paths = json!({});
    for route in ROUTES.iter() {
        paths[route.path.replace('*', "")][route.method.as_str().to_lowercase()] = operation(route);
    }
    let key = |place: &str, name: &str, description: &str| json!({ "type": "apiKey", "in": place, "name": name, "description": description });
    let response = |description: &str, properties: Value| {
        let schema = json!({ "type": "object", "required": ["data"], "properties": properties });
        json!({ "description": description, "content": { "application/json": { "schema": schema } } })
    };
    let complaints = json!({ "type": "object", "additionalProperties": { "type": "string" } });
    let failure =
        json!({ "data": { "type": "null" }, "message": { "type": "string" }, "errors": complaints });
    json!({
        "openapi": "3.1.0",
        "info": { "title": "Quorate REST API", "version": env!("CARGO_PKG_VERSION") },
        "servers": [{ "url": "/api2/json" }],
        "security": [{ "token": [] }, { "ticket": [], "csrf": [] }],
        "paths": paths,
        "components": {
            "securitySchemes": {
                "token": key("header", "Authorization", "PVEAPIToken=USER@REALM!NAME=SECRET"),
                "ticket": key("cookie", "PVEAuthCookie", "The ticket from POST /access/ticket."),
                "csrf": key("header", "CSRFPreventionToken", "Required with a ticket, except for GET and uploads."),
            },
            "responses": {
                "Success": response("The result.", json!({ "data": {}, "total": { "type": "integer" } })),
                "Failure": response("An error; `errors` names each invalid parameter.", failure),
            },
        },
    })
}

fn operation(route: &Route) -> Value {
    let in_path = |param: &Param| json!({ "name": param.name, "in": "path", "required": true, "schema": schema(param) });
    let mut parameters: Vec<Value> = route.path_params.iter().map(in_path).collect();
    let (mut properties, mut required) = (Map::new(), Vec::new());
    let has_body = route.method == Method::POST || route.method == Method::PUT;
    for param in
        route.params.iter().filter(|param| !route.path_params.iter().any(|other| other.name == param.name))
    {
        let names: Vec<String> = match param.count {
            Some(count) => (0..count).map(|index| format!("{}{index}", param.name)).collect(),
            None => vec![param.name.clone()],
        };
        for name in names {
            if !has_body {
                parameters.push(json!({ "name": name, "in": "query", "required": param.is_required, "schema": schema(param) }));
                continue;
            }
            required.extend(param.is_required.then(|| name.clone()));
            properties.insert(name, schema(param));
        }
    }
    let types: &[&str] = if route.is_upload {
        properties.insert(
            "filename".into(),
            json!({ "type": "string", "contentMediaType": "application/octet-stream" }),
        );
        required.retain(|name| name != "filename");
        required.push("filename".into());
        &["multipart/form-data"]
    } else {
        &["application/x-www-form-urlencoded", "application/json"]
    };
    let body = (!properties.is_empty()).then(|| {
        let schema = json!({ "type": "object", "properties": properties, "required": required, "additionalProperties": false });
        let content: Map<_, _> = types.iter().map(|name| ((*name).to_owned(), json!({ "schema": schema }))).collect();
        json!({ "required": !required.is_empty(), "content": content })
    });
    let words =
        route.path.split('/').map(|part| variable(part).map_or(part.to_owned(), |name| format!("by_{name}")));
    object(json!({
        "operationId": route.method.as_str().to_lowercase() + &words.collect::<Vec<_>>().join("_").replace('-', "_"),
        "summary": route.summary,
        "tags": [route.path.split('/').nth(1)],
        "security": route.is_public.then(|| json!([])),
        "parameters": parameters,
        "requestBody": body,
        "responses": {
            "200": { "$ref": "#/components/responses/Success" },
            "default": { "$ref": "#/components/responses/Failure" },
        },
    }))
}

fn schema(param: &Param) -> Value {
    let mut schema = match &param.kind {
        Kind::String | Kind::List => json!({ "type": "string" }),
        Kind::Integer => json!({ "type": "integer", "minimum": param.min, "maximum": param.max }),
        Kind::Number => json!({ "type": "number", "minimum": param.min, "maximum": param.max }),
        Kind::Boolean => json!({ "type": "boolean" }),
        Kind::Choice(values) => json!({ "type": "string", "enum": values }),
        Kind::Array => json!({ "type": "array", "items": { "type": "string" } }),
    };
    schema["description"] = json!(Some(&param.description).filter(|text| !text.is_empty()));
    object(schema)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// The rules of OpenAPI 3.1 that a route could break.
    #[test]
    fn the_description_is_valid_and_has_every_route() {
        let document: Value = serde_json::from_slice(&DOCUMENT).unwrap();
        let (mut ids, mut shapes) = (BTreeSet::new(), BTreeSet::new());
        for (path, item) in document["paths"].as_object().unwrap() {
            let shape: Vec<&str> =
                path.split('/').map(|part| variable(part).map_or(part, |_| "{}")).collect();
            assert!(path.starts_with('/') && shapes.insert(shape), "{path} has two spellings");
            for operation in item.as_object().unwrap().values() {
                assert!(ids.insert(operation["operationId"].as_str().unwrap()), "{operation}");
                let parameters = operation["parameters"].as_array().unwrap();
                let names: BTreeSet<_> =
                    parameters.iter().map(|found| found["name"].as_str().unwrap()).collect();
                assert_eq!(names.len(), parameters.len(), "{path}");
                let in_path =
                    parameters.iter().filter(|found| found["in"] == "path" && found["required"] == true);
                assert!(
                    in_path
                        .map(|found| found["name"].as_str().unwrap())
                        .eq(path.split('/').filter_map(variable))
                );
                for response in operation["responses"].as_object().unwrap().values() {
                    assert!(
                        document.pointer(&response["$ref"].as_str().unwrap()[1..]).is_some(),
                        "{response}"
                    );
                }
            }
        }
        assert_eq!(ids.len(), ROUTES.len());
        let login = &document["paths"]["/access/ticket"]["post"];
        assert_eq!(login["security"], json!([]));
        assert_eq!(
            login["requestBody"]["content"]["application/json"]["schema"]["required"],
            json!(["username", "password"])
        );
    }
}
