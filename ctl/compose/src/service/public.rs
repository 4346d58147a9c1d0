//! Builds a service's option `public`, which tells Disco's reverse proxy which HTTP requests to
//! forward to the service, and to which port.
//!
//! The option is derived from the service's Traefik labels. The user can also write it under
//! `x-disco`, Disco's extension key in a Compose file. What is written there is merged into the
//! options that were converted from the ordinary Compose fields.

use super::{Service, full_name, ports};
use crate::traefik::{LabelledService, PORT_OF_IMAGE, restricts_access};
use serde_json::{Value as Json, json};

/// Converts Traefik labels into the option `public`. Call this after `ports` has been read.
///
/// Returns the restrictions of the labels, if they have any. Pass them to [`keep`].
pub(crate) fn read(service: &mut Service) -> Result<Option<Json>, String> {
    let Some(node) = service.get("labels") else { return Ok(None) };
    let labels = node.pairs(&['='])?;
    let name = service.name;
    let notes = service.shared.notes;
    let traefik = &service.shared.traefik;
    let position = service.place_of("labels");

    let is_router = |name: &str| name.starts_with("traefik.") && name.contains(".routers.");
    if !labels.iter().any(|label| is_router(&label.name)) {
        return Ok(None);
    }

    // A router without a port goes to the service's only port. If neither the fields nor the labels
    // mention any port, pass the special value `PORT_OF_IMAGE`. The cluster then uses the port that
    // the image exposes.
    let names_no_port = ["ports", "expose", "network_mode"]
        .iter()
        .all(|field| service.get(field).is_none())
        && labels.iter().all(|label| !label.name.to_ascii_lowercase().ends_with(".server.port"));
    let labelled = LabelledService {
        name: &full_name(service.shared.stack, name),
        labels: &labels,
        only_port: ports::only(service).or(names_no_port.then_some(PORT_OF_IMAGE)),
        warn: &|position, reason| notes.warn(position, reason),
        count_against_work_limit: &|bytes| service.count_against_work_limit(bytes),
    };

    let restrictions = traefik.restrictions(&labelled)?;
    if traefik.runs {
        // The project's own Traefik serves the labels' names.
    } else if has_own_names(service) {
        if restrictions.is_some() && !traefik.is_opted_in {
            notes.warn(
                position,
                format!(
                    "Traefik's middlewares do not protect `{name}`: add `labels: \"traefik\"` to \
                     the attributes of the import in cluster.js"
                ),
            );
        }
    } else if let Some(warning) = warning_if_labels_are_ignored(service) {
        notes.warn(position, warning);
    } else {
        let routes = traefik.routes(&labelled)?;
        service.at_port_of_image = names_no_port;
        set_routes(service, routes);
    }
    Ok(if traefik.is_opted_in { restrictions } else { None })
}

/// Whether `public` in `x-disco` replaces the names of the service's labels.
fn has_own_names(service: &Service) -> bool {
    service.get("x-disco").is_some_and(|options| options.field("public").is_some())
}

/// Makes the `restrictions` of the service's labels apply to the names that replace theirs. Call this
/// after `x-disco` has been read.
pub(crate) fn keep(service: &mut Service, restrictions: Json) {
    if has_own_names(service)
        && let Some(public) = service.options.get_mut("public")
    {
        if !public.is_object() {
            *public = json!({ "names": public.take() });
        }
        public["restrictions"] = restrictions;
        return;
    }

    // `cluster.stack()` may still give names. They get the restrictions of the published routes, so
    // record if those lack one.
    let public = service.options.get("public").unwrap_or(&Json::Null);
    let published = public["routes"].as_array().map_or(std::slice::from_ref(public), Vec::as_slice);
    let is_published = |route: &Json| {
        published.iter().any(|it| restricts_access(it) && it["names"] == route["names"])
    };
    service.unconverted_restriction = match restrictions {
        Json::String(reason) => Some(reason),
        routes => (routes.as_array().into_iter().flatten())
            .find(|route| restricts_access(route) && !is_published(route))
            .map(|route| format!("the protected route for {} is not published", route["names"])),
    };
}

/// If the Traefik labels of `service` cannot become routes, returns a warning that says why.
fn warning_if_labels_are_ignored(service: &Service) -> Option<String> {
    let name = service.name;
    if let Some(reason) = service.shared.traefik.reason_to_ignore_labels {
        return Some(format!("Traefik's labels do not make `{name}` public: {reason}"));
    }
    // When deploying to the user's own machine, the labels may be meant for another project's
    // Traefik in a common network. That is not so if this Compose file has its own Traefik, which
    // Disco has replaced (`is_left_out`).
    if let Some(network) = &service.first_named_network
        && service.shared.is_on_machine
        && !service.shared.traefik.is_left_out
    {
        return Some(format!(
            "the labels of `{name}` are left to a Traefik in the network `{network}`; to publish \
             it without Traefik, set `public` in `x-disco`"
        ));
    }
    // The service uses another service's network, rather than its own or the host's.
    if service.options.contains_key("network") && !service.is_on_host() {
        let reason =
            "it has no network of its own; move the labels to the service whose network it uses";
        return Some(format!("Traefik's labels do not make `{name}` public: {reason}"));
    }
    None
}

/// Writes `routes` into the service's option `public`, in their shortest form.
fn set_routes(service: &mut Service, routes: Vec<Json>) {
    // A route that names no port goes to the service's first port. So move the ports of the routes
    // to the front of the service's port list. Routes to the first of them can then omit it.
    let mut ports: Vec<u16> =
        routes.iter().filter_map(|route| route["port"].as_u64()?.try_into().ok()).collect();
    ports.dedup();
    ports.iter().rev().for_each(|port| ports::put_first(service, *port));
    let routes: Vec<Json> =
        routes.into_iter().map(|route| shortened(route, ports.first())).collect();
    match &routes[..] {
        [] => {}

        // Write a single route directly, without the list `routes`. The user's script can then
        // override just its domain name, and keep its other options.
        [only] if only.get("redirect").is_none() => service.set("public", only.clone()),
        _ => service.set("public", json!({ "routes": routes })),
    }
}

/// Simplifies a route for the declaration. Omits its port if that is `first_port`, the default, and
/// reduces a route with nothing but a name to that name.
fn shortened(mut route: Json, first_port: Option<&u16>) -> Json {
    let Some(fields) = route.as_object_mut() else { return route };
    fields.retain(|field, value| field != "port" || first_port.is_none_or(|port| *value != *port));
    if fields.len() == 1 { route["names"].take() } else { route }
}

/// Adjusts a `public` option that the user wrote under `x-disco`, before it is merged into the
/// service's other options.
pub(crate) fn prepare(public: &mut Json, full_name_of: &dyn Fn(&str) -> String) {
    // `auth.service` names the service that authenticates requests. Replace its Compose name, like
    // `login`, with its name in the cluster, like `blog-login`.
    if let Some(Json::String(service)) = public.pointer_mut("/auth/service") {
        *service = full_name_of(service);
    }

    // `headers` has one map of headers for each direction, requests and responses. A null value
    // there means "remove this header", but the merge drops nulls. Replace it with an empty string,
    // which means the same.
    let directions = public
        .get_mut("headers")
        .and_then(Json::as_object_mut)
        .into_iter()
        .flat_map(|directions| directions.values_mut());
    let values =
        directions.filter_map(Json::as_object_mut).flat_map(|headers| headers.values_mut());
    values.filter(|value| value.is_null()).for_each(|value| *value = json!(""));
    public
        .get_mut("routes")
        .and_then(Json::as_array_mut)
        .into_iter()
        .flatten()
        // Each entry of `routes` can have the same settings.
        .for_each(|route| prepare(route, full_name_of));
}
