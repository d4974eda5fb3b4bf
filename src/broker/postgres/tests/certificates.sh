#!/bin/sh
# Writes the certificates of the comparison with psql into the current directory.
set -eu
umask 077
: >index
echo 01 >serial
cat >ca.cnf <<END
[ca]
default_ca = test
[test]
database = index
serial = serial
new_certs_dir = .
default_md = sha256
default_days = 2
default_crl_days = 2
unique_subject = no
policy = any
[any]
commonName = supplied
END

# Arguments: file name, issuer ("self" for none), common name, extensions, further options of "openssl ca".
issue() {
    name=$1 issuer=$2 subject=$3 extensions=$4
    shift 4
    [ -e "$name.key" ] || openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out "$name.key"
    openssl req -new -key "$name.key" -subj "/CN=$subject" -out request
    # Without extensions, OpenSSL before 3.2 writes version 1.
    if [ -n "$extensions" ]; then
        echo "$extensions" | tr ' ' '\n' >extensions
        set -- "$@" -extfile extensions
    fi
    if [ "$issuer" = self ]; then
        set -- "$@" -selfsign -keyfile "$name.key"
    else
        set -- "$@" -cert "$issuer.crt" -keyfile "$issuer.key"
    fi
    openssl ca -batch -notext -config ca.cnf -in request -out "$name.crt" "$@"
    case $issuer in self | ca | *-ca) ;; *) cat "$issuer.crt" >>"$name.crt" ;; esac
}

ca=basicConstraints=critical,CA:TRUE
openssl genpkey -algorithm RSA -out ca.key
issue ca self authority "$ca"
issue other-ca self authority "$ca"
issue old-ca self old "$ca" -startdate 20000101000000Z -enddate 20010101000000Z
issue limited-ca self limited "$ca nameConstraints=critical,permitted;DNS:other.test"
issue intermediate ca intermediate "$ca,pathlen:0"
issue too-deep intermediate too-deep "$ca"

issue ordinary ca ignored.test subjectAltName=DNS:db.test,DNS:*.pool.test,IP:127.0.0.1
issue self-signed self db.test "$ca"
issue version-1-self-signed self db.test ""
issue version-1 ca db.test ""
issue common-name ca db.test basicConstraints=CA:FALSE
issue common-address ca 127.0.0.1 subjectAltName=DNS:db.test
issue chained intermediate db.test ""
issue below-too-deep too-deep db.test ""
issue below-a-server ordinary db.test ""
issue expired ca db.test "" -startdate 20000101000000Z -enddate 20010101000000Z
issue below-expired old-ca db.test subjectAltName=DNS:db.test
issue below-limited limited-ca db.test ""
issue for-clients ca db.test extendedKeyUsage=clientAuth
issue unknown-extension ca db.test 1.2.3.4=critical,ASN1:NULL
host=subjectAltName=DNS:db.test
issue may-not-sign ca db.test "$host keyUsage=critical,cRLSign"
issue netscape-client ca db.test "$host nsCertType=client"
issue any-purpose ca db.test "$host extendedKeyUsage=anyExtendedKeyUsage"
issue critical-policy ca db.test "$host certificatePolicies=critical,1.2.3.4"
issue no-signing ca no-signing "$ca keyUsage=critical,digitalSignature"
issue below-no-signing no-signing db.test "$host"
issue modern intermediate db.test "$host"
cat ca.crt old-ca.crt limited-ca.crt self-signed.crt >trusted.crt

# Arguments: name, extensions. Makes a trusted root NAME-ca, and the certificate below-NAME for the server.
root() {
    issue "$1-ca" self "$1" "$2"
    issue "below-$1" "$1-ca" db.test "$host"
    cat "$1-ca.crt" >>trusted.crt
}
root not-a-ca "basicConstraints=critical,CA:FALSE subjectAltName=DNS:other.test"
root unmarked subjectAltName=DNS:other.test
root signing-only keyUsage=keyCertSign
root not-signing "$ca keyUsage=critical,digitalSignature"
root for-clients "$ca extendedKeyUsage=clientAuth"
root unknown-extension "$ca 1.2.3.4=critical,ASN1:NULL"
root excluding "$ca nameConstraints=critical,excluded;DNS:.test"
root permitting "$ca nameConstraints=critical,permitted;DNS:test,permitted;IP:127.0.0.0/255.0.0.0"
issue permitted-common-name permitting-ca db.test ""
issue permitted-address permitting-ca db.test "$host,IP:127.0.0.1"
issue other-address permitting-ca db.test "$host,IP:192.0.2.1"
root flat "$ca,pathlen:0"
issue unexpected flat-ca unexpected "$ca"
issue below-unexpected unexpected db.test "$host"
root no-lists "$ca keyUsage=keyCertSign"
openssl ca -config ca.cnf -cert no-lists-ca.crt -keyfile no-lists-ca.key -gencrl -out no-lists-ca.crl

issue client ca holder ""
issue stranger self holder ""
openssl pkcs8 -topk8 -nocrypt -outform DER -in client.key -out client.der

openssl ca -config ca.cnf -cert ca.crt -keyfile ca.key -revoke version-1.crt
openssl ca -config ca.cnf -cert ca.crt -keyfile ca.key -gencrl -out ca.crl
openssl ca -config ca.cnf -cert other-ca.crt -keyfile other-ca.key -gencrl -out other-ca.crl
mkdir -p lists home/.postgresql
cp ca.crl "lists/$(openssl crl -hash -noout -in ca.crl).r0"
cp ca.crt home/.postgresql/root.crt
cp client.crt home/.postgresql/postgresql.crt
cp client.key home/.postgresql/postgresql.key

echo '*:*:postgres:landline:secret' >home/.pgpass
cp home/.pgpass readable-pgpass
chmod 644 readable-pgpass
