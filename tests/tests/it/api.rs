//! The REST API.

pub mod access;
mod audit;
mod bad_input;
mod cluster;
mod instances;
mod volume_story;
mod volumes;

use cairn_tests::api::Api;
use serde_json::{Value, json};

const MIB: u64 = 1 << 20;

/// Creates a volume of 1 MiB with these tags.
fn create(api: &Api, name: &str, tags: Value) -> Value {
    api.post("/volumes", json!({"name": name, "size": MIB, "tags": tags})).expect(201)
}

/// A healthy volume as a list shows it.
fn as_listed(volume: &Value) -> Value {
    let mut listed = volume.clone();
    listed["health"] = "healthy".into();
    listed
}

/// One text field of each item.
fn texts<'a>(items: &'a [Value], field: &str) -> Vec<&'a str> {
    items.iter().map(|item| item[field].as_str().expect("a text field")).collect()
}

/// The method and path of every operation in the OpenAPI document.
fn operations(api: &Api) -> Vec<(String, String)> {
    let document = api.anonymous().get("/openapi.json").expect(200);
    let paths = document["paths"].as_object().expect("paths");
    let methods = |(path, item): (&String, &Value)| {
        item.as_object()
            .expect("an item")
            .keys()
            .map(|method| (method.to_uppercase(), path.clone()))
            .collect::<Vec<_>>()
    };
    paths.iter().flat_map(methods).collect()
}

/// Waits for a job to succeed.
fn finish(api: &Api, job: &Value) {
    let done = || (api.get(&format!("/jobs/{}", job["id"])).expect(200)["state"] == "done").then_some(());
    cairn_tests::process::poll("the job is done", cairn_tests::process::HANGS, done);
}
