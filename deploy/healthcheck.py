"""The image's health check: exits with 0 if the address in HEALTH_URL answers with 200. The image has no curl."""

import os
import ssl
import sys
from urllib.request import HTTPSHandler, ProxyHandler, build_opener

context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
context.check_hostname = False
context.verify_mode = ssl.CERT_NONE  # A node signs its own certificate.
url = os.environ["HEALTH_URL"]
try:
    build_opener(ProxyHandler({}), HTTPSHandler(context=context)).open(url, timeout=4).close()
except OSError as problem:
    sys.exit(f"{url}: {problem}")
