// An OpenID Connect provider on loopback. It accepts any name, and puts that user in the group of the same name.

import { createServer } from "node:http";
import process from "node:process";
import { URL } from "node:url";

import Provider from "oidc-provider";

const [port, redirect, secret] = process.argv.slice(2);

const provider = new Provider(`http://127.0.0.1:${port}`, {
  clients: [{ client_id: "console", client_secret: secret, redirect_uris: [redirect] }],
  claims: { email: ["email", "email_verified"], groups: ["groups"] },
  // Its own pages load a font from the internet.
  features: { devInteractions: { enabled: false } },
  renderError: (context, error) => {
    context.body = error;
  },
  findAccount: (_, name) => ({
    accountId: name,
    claims: () => ({ sub: name, email: `${name}@shop.example`, email_verified: true, groups: [name] }),
  }),
});
const endpoints = provider.callback();

createServer(async (request, response) => {
  const url = new URL(request.url, provider.issuer);
  if (!url.pathname.startsWith("/interaction/")) return endpoints(request, response);

  const { params } = await provider.interactionDetails(request, response);
  if (!params.code_challenge) return provider.interactionFinished(request, response, { error: "invalid_request" });

  const accountId = url.searchParams.get("name");
  if (accountId === null) {
    response.setHeader("Content-Type", "text/html");
    return response.end('<form><input name="name" aria-label="Name"><button>Continue</button></form>');
  }
  if (accountId === "") return provider.interactionFinished(request, response, { error: "access_denied" });

  const grant = new provider.Grant({ accountId, clientId: "console" });
  grant.addOIDCScope("openid email groups");
  return provider.interactionFinished(request, response, { login: { accountId }, consent: { grantId: await grant.save() } });
}).listen(Number(port), "127.0.0.1");
