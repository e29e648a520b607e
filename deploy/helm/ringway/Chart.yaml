apiVersion: v2
name: ringway
description: A cluster of equal gateway nodes for the Model Context Protocol
type: application
version: 0.9.0
appVersion: 0.9.0
