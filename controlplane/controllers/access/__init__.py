"""The controllers that provide identities and permissions.

They maintain service accounts, aggregate ClusterRoles, approve and sign certificates, and publish the cluster's CA.
"""
