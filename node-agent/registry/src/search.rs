//! Searches a container image registry for repositories and lists tags.

use reqwest::{Method, Url};
use serde::Deserialize;
use serde_json::Value;

use crate::client::{DOCKER_HUB, RegistryClient, Repository};
use crate::error::RegistryError;
use crate::http::{body, header};

/// Maximum number of pages read from a registry's paginated list of tags or repositories. Ends an
/// endless list. At 100 names per page, it allows for 20,000.
const PAGES_MAX: usize = 200;
/// Maximum number of similar image tags to suggest for a tag that doesn't exist. Few, so that they
/// fit on a line.
const MAX_SIMILAR_TAGS: usize = 5;

/// A repository returned by a registry search.
#[derive(Debug, Default, Deserialize)]
pub struct SearchResult {
    /// The repository's name, without the registry's host.
    pub name: String,
    pub description: Option<String>,
}

#[derive(Deserialize)]
struct SearchResponse {
    results: Vec<SearchResult>,
}

impl RegistryClient {
    /// Finds repositories through the registry's search API. Falls back to filtering the registry's
    /// catalog if it has no search API.
    ///
    /// # Errors
    /// If both fail, returns the catalog's error, such as `Denied` or `NotFound`. For Docker Hub
    /// there is no fallback, and the error is that of the search API.
    pub async fn search(&self, term: &str) -> Result<Vec<SearchResult>, RegistryError> {
        let searched = self.query_search_api(term).await;
        if searched.is_ok() || self.host() == DOCKER_HUB {
            return searched;
        }

        let names = self.list(self.url("_catalog")?, "repositories").await?;
        Ok(names
            .into_iter()
            .filter(|name| name.contains(term))
            .map(|name| SearchResult { name, description: None })
            .collect())
    }

    async fn query_search_api(&self, term: &str) -> Result<Vec<SearchResult>, RegistryError> {
        let host = if self.host() == DOCKER_HUB { "//index.docker.io" } else { "" };
        let mut url = self.url(&format!("{host}/v1/search"))?;
        url.query_pairs_mut().append_pair("q", term).append_pair("n", "25");
        Ok(serde_json::from_slice::<SearchResponse>(&self.read(url).await?)?.results)
    }

    /// Reads all pages of a registry's paginated list of tags or repository names. `key` is the
    /// JSON field that holds the names.
    async fn list(&self, mut url: Url, key: &str) -> Result<Vec<String>, RegistryError> {
        let mut names = Vec::new();
        for _ in 0..PAGES_MAX {
            let response =
                self.with_retries(|| self.send(Method::GET, &url, |request| request)).await?;
            // The header has the form `<URL>; rel="next"`, and the last page has none.
            let next = header(&response, "link")
                .and_then(|link| url.join(link.split(['<', '>']).nth(1)?).ok());
            let page: Value = serde_json::from_slice(&body(response).await?)?;

            if let Some(listed) = page[key].as_array() {
                names.extend(listed.iter().filter_map(Value::as_str).map(String::from));
            }
            let Some(next) = next else { return Ok(names) };
            url = next;
        }

        Err(RegistryError::Malformed(format!("the list of {key} exceeds {PAGES_MAX} pages")))
    }
}

impl Repository {
    /// Lists the repository's tags, excluding those that store signatures.
    ///
    /// # Errors
    /// `NotFound` or `Denied` if the repository is unknown or private, and `Malformed` if the list
    /// isn't JSON or has more than 200 pages. Transient request failures are retried first.
    pub async fn tags(&self) -> Result<Vec<String>, RegistryError> {
        let mut tags = self.registry.list(self.url("tags/list")?, "tags").await?;
        tags.retain(|tag| !tag.starts_with("sha256-"));
        tags.sort();
        Ok(tags)
    }
}

/// Returns the few tags most similar to `wanted`, as suggestions for a tag that doesn't exist.
pub fn similar_tags(wanted: &str, mut tags: Vec<String>) -> Vec<String> {
    tags.sort_by_cached_key(|tag| (!tag.starts_with(wanted), strsim::osa_distance(wanted, tag)));
    tags.truncate(MAX_SIMILAR_TAGS);
    tags
}

#[cfg(test)]
mod tests {
    #[test]
    fn most_similar_tags_come_first() {
        let tags =
            ["6", "7.2", "7.2-alpine", "7.4.1", "bookworm", "latest"].map(String::from).to_vec();
        assert_eq!(super::similar_tags("7.4", tags.clone())[..2], ["7.4.1", "7.2"]);
        assert_eq!(super::similar_tags("lastest", tags)[0], "latest");
    }
}
