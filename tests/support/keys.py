"""Generates random keys in the forms of real services, so that the repository holds nothing that looks like one."""

import random
import re
import string

_ALPHABETS = {
    "hex": "0123456789abcdef",
    "digits": string.digits,
    "letters": string.ascii_letters,
    "lower": string.ascii_lowercase + string.digits,
    "upper": string.ascii_uppercase + "234567",
    "any": string.ascii_letters + string.digits,
    "url": string.ascii_letters + string.digits + "-_",
    "base64": string.ascii_letters + string.digits + "+/",
}
FURTHER_KINDS = {
    "Airtable": "pat<any 14>.<hex 64>",
    "Atlassian": "ATATT3<url 186>",
    "Databricks": "dapi<hex 32>",
    "DigitalOcean": "dop_v1_<hex 64>",
    "Docker Hub": "dckr_pat_<url 27>",
    "Doppler": "dp.pt.<any 43>",
    "Figma": "figd_<url 40>",
    "Fireworks": "fw_<any 24>",
    "Grafana": "glsa_<any 32>_<hex 8>",
    "Jina": "jina_<hex 32><url 28>",
    "Linear": "lin_api_<any 40>",
    "Mailchimp": "<hex 32>-us14",
    "Mistral": "<any 32>",
    "Netlify": "nfp_<any 36>",
    "Notion": "ntn_<digits 11><any 35>",
    "NVIDIA": "nvapi-<url 64>",
    "Perplexity": "pplx-<any 48>",
    "Postman": "PMAK-<hex 24>-<hex 34>",
    "Replicate": "r8_<any 37>",
    "Shopify": "shpat_<hex 32>",
    "Supabase": "sbp_<hex 40>",
    "Tavily": "tvly-<any 32>",
    "Vault": "hvs.<url 95>",
    "Weights & Biases": "<hex 40>",
    "xAI": "xai-<any 80>",
}
"""For the measurement of misses. atoll has no rule of its own for any of these."""


def generated(form: str, rng: random.Random) -> str:
    """Return ``form`` with random characters in place of each ``<ALPHABET LENGTH>``."""
    return re.sub(r"<(\w+) (\d+)>", lambda part: "".join(rng.choices(_ALPHABETS[part[1]], k=int(part[2]))), form)


TOKEN = generated("hf_<letters 34>", random.Random(0))
