- version: a repeated request or device is reported at its item, not at its name
  kind: ^Resource(Claim|ClaimTemplate|Slice)$
  name: other path
  path: (requests|firstAvailable|devices|reservedFor)\[\]\.(name|uid|deviceID)$
  kubernetes: Duplicate value
- version: a constraint of devices may have distinctAttribute in place of matchAttribute
  kind: ^ResourceClaim
  name: other path
  path: constraints\[\]\.matchAttribute$
  quarterdeck: distinctAttribute
- version: an empty attribute of a device, or an empty part of its name, is invalid, not required
  kind: ^Resource(Claim|ClaimTemplate|Slice)$
  name: other type
  path: (\.matchAttribute|\.attributes\[\]|\.capacity\[\])$
  kubernetes: FieldValueRequired
  quarterdeck: ^FieldValueInvalid$
- version: a driver's name in upper case gets a warning
  kind: ^ResourceSlice$
  name: warning extra
  quarterdeck: driver names should be lowercase
- version: a change of the spec of a claim is refused only as immutable, without further errors
  kind: ^ResourceClaim
  name: cause missing
  quarterdeck: 'is invalid: spec: Invalid value: "\(changed\)": field is immutable$'
- version: a ResourceSlice without devices has no field for them
  kind: ^ResourceSlice$
  name: empty or absent|owner missing
  path: ^spec\.devices$
