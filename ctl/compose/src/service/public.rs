//! How visitors reach a service: its labels for Traefik, and the port that they get.

use super::{Service, full_name, ports};
use crate::traefik::{LabelledService, PORT_OF_IMAGE};
use serde_json::{Value as Json, json};

/// Converts Traefik labels into the option `public`. Call this after `ports` has been read.
pub(crate) fn read(service: &mut Service) -> Result<(), String> {
    let Some(node) = service.get("labels") else { return Ok(()) };
    let labels = node.pairs(&['='])?;
    let name = service.name;
    let notes = service.shared.notes;
    let place = service.place_of("labels");
    if service.shared.traefik.runs
        || !labels
            .iter()
            .any(|label| label.name.starts_with("traefik.") && label.name.contains(".routers."))
    {
        return Ok(());
    }

    let names_no_port = ["ports", "expose", "network_mode"]
        .iter()
        .all(|field| service.get(field).is_none())
        && labels.iter().all(|label| !label.name.to_ascii_lowercase().ends_with(".server.port"));
    let labelled = LabelledService {
        name: &full_name(service.shared.stack, name),
        labels: &labels,
        only_port: ports::only(service).or(names_no_port.then_some(PORT_OF_IMAGE)),
        warn: &|place, why| notes.warn(place, why),
        spend: &|bytes| service.spend(bytes),
    };

    // What the user says for Disco replaces the labels.
    if service.get("x-disco").is_some_and(|options| options.field("public").is_some()) {
        if service.shared.traefik.protects(&labelled)? {
            notes.warn(
                place,
                format!(
                    "Traefik's middlewares do not protect `{name}`: `public` in `x-disco` \
                     replaces its labels"
                ),
            );
        }
        return Ok(());
    }

    if let Some(why) = service.shared.traefik.unused {
        notes.warn(place, format!("Traefik's labels do not make `{name}` public: {why}"));
        return Ok(());
    }
    if let Some(network) = &service.named_network
        && service.shared.is_on_machine
        && !service.shared.traefik.is_left_out
    {
        notes.warn(
            place,
            format!(
                "the labels of `{name}` are left to a Traefik in the network `{network}`; to \
                 publish it without Traefik, set `public` in `x-disco`"
            ),
        );
        return Ok(());
    }
    if service.options.contains_key("network") && !service.is_on_host() {
        let why =
            "it has no network of its own; move the labels to the service whose network it uses";
        notes.warn(place, format!("Traefik's labels do not make `{name}` public: {why}"));
        return Ok(());
    }

    let routes = service.shared.traefik.routes(&labelled)?;
    let mut ports: Vec<u16> =
        routes.iter().filter_map(|route| route["port"].as_u64()?.try_into().ok()).collect();
    ports.dedup();
    ports.iter().rev().for_each(|port| ports::put_first(service, *port));
    let routes: Vec<Json> =
        routes.into_iter().map(|route| shortened(route, ports.first())).collect();
    service.at_port_of_image = names_no_port;
    match &routes[..] {
        [] => {}
        // So `cluster.stack()` can give it another name, and keep its options.
        [only] if only.get("redirect").is_none() => service.set("public", only.clone()),
        _ => service.set("public", json!({ "routes": routes })),
    }
    Ok(())
}

fn shortened(mut route: Json, first_port: Option<&u16>) -> Json {
    let Some(fields) = route.as_object_mut() else { return route };
    fields.retain(|field, value| field != "port" || first_port.is_none_or(|port| *value != *port));
    if fields.len() == 1 { route["names"].take() } else { route }
}

/// Prepares `public` of `x-disco`, or one of its routes. `full` gives the name of a service in the
/// project.
pub(crate) fn prepare(public: &mut Json, full: &dyn Fn(&str) -> String) {
    if let Some(Json::String(service)) = public.pointer_mut("/auth/service") {
        *service = full(service);
    }
    // Here a null removes the header from the message, so it must outlast the merge.
    let sides = public
        .get_mut("headers")
        .and_then(Json::as_object_mut)
        .into_iter()
        .flat_map(|sides| sides.values_mut());
    let values = sides.filter_map(Json::as_object_mut).flat_map(|headers| headers.values_mut());
    values.filter(|value| value.is_null()).for_each(|value| *value = json!(""));
    public
        .get_mut("routes")
        .and_then(Json::as_array_mut)
        .into_iter()
        .flatten()
        .for_each(|route| prepare(route, full));
}
