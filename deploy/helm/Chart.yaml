apiVersion: v2
name: landline
description: A server that speaks the Google Cloud Pub/Sub API and keeps the messages on your own Redis, PostgreSQL or disk
type: application
version: 0.11.0
# Landline's version, and the default image tag.
appVersion: "0.11.0"
kubeVersion: ">=1.25.0-0"
